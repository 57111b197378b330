"""Flattened tensors can be viewed as bytes, which checksums and transports rely on."""

from __future__ import annotations

import pytest
import torch

from decent_opt.buckets.bucket import flatten


@pytest.mark.parametrize("shape", [(2,), (1, 2), (2, 2)], ids=str)
def test_a_single_strided_element_is_a_view_with_unit_stride(shape: tuple[int, ...]) -> None:
    memory = torch.zeros(shape)
    flat, is_copy = flatten(memory[..., 1::2][-1:])
    assert not is_copy
    assert flat.view(torch.uint8).numel() == 4
    flat.fill_(3)
    assert memory.flatten().tolist() == [0] * (memory.numel() - 1) + [3]
