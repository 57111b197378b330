"""Flattened tensors can be viewed as bytes, which checksums and transports rely on."""

from __future__ import annotations

import pytest
import torch

from decent_opt.replica.bucket import bytes_of, flatten


@pytest.mark.parametrize("shape", [(2,), (1, 2), (2, 2)], ids=str)
def test_a_single_strided_element_is_a_view_with_unit_stride(shape: tuple[int, ...]) -> None:
    memory = torch.zeros(shape)
    flat, is_copy = flatten(memory[..., 1::2][-1:])
    assert not is_copy
    assert flat.view(torch.uint8).numel() == 4
    flat.fill_(3)
    assert memory.flatten().tolist() == [0] * (memory.numel() - 1) + [3]


@pytest.mark.parametrize(
    "tensor",
    [
        torch.arange(4.0).view(1, 4)[:, 1],
        torch.arange(6).view(2, 3).T,
        torch.arange(6.0)[::2],
        torch.tensor(1 + 2j),
        torch.tensor(True),
        torch.zeros(0, 4)[:, 0],
    ],
    ids=["one-strided", "transposed", "strided", "complex", "bool", "empty"],
)
def test_bytes_are_in_row_major_order(tensor: torch.Tensor) -> None:
    assert bytes(bytes_of(tensor).tolist()) == tensor.numpy().tobytes()
