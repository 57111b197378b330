"""The Triton kernels of the lossless codec match the reference implementation."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest
import torch
from emulated_gpu.checks import counted
from torch import Tensor

from decent_opt.compression import lossless, lossless_reference
from decent_opt.compression.lossless import _implementation as select_implementation
from decent_opt.native import lossless_gpu
from tests.gpu.real_kernels import DEVICE
from tests.gpu.real_kernels import real_kernels as real_kernels
from tests.helpers.weights import BLOCK, damaged, mixed, random_bytes, same_bytes, shifted, stepped


@pytest.fixture(autouse=True)
def in_triton() -> Iterator[None]:
    """Select the kernels for CPU tensors too."""
    with mock.patch.object(lossless, "_implementation", return_value=lossless_gpu):
        yield


def encode_in_torch(new: Tensor, old: Tensor) -> Tensor:
    with mock.patch.object(lossless, "_implementation", return_value=lossless_reference):
        return lossless.encode(new, old)


def round_trip(new: Tensor, old: Tensor, offset: int = 0) -> None:
    base = shifted(old.to(DEVICE), offset)
    message = lossless.encode(shifted(new.to(DEVICE), offset), base)
    assert same_bytes(message, encode_in_torch(new, old))
    lossless.decode_(shifted(message, offset), base)
    assert same_bytes(base, new)


def test_the_self_test_accepts_only_correct_kernels() -> None:
    assert lossless._self_test(DEVICE)
    with mock.patch.object(lossless_gpu, "decode_"):
        assert not lossless._self_test(DEVICE)


@pytest.mark.parametrize("numel", [0, 1, BLOCK + 3])
def test_rows_have_the_checksums_that_they_have_alone(numel: int) -> None:
    rows = stepped(6 * (numel + 1))[0].to(DEVICE).view(6, -1)[1::2, 1:]
    assert lossless.checksums(rows).tolist() == [int(lossless.checksum(row)) for row in rows]


def test_all_kinds_of_blocks_share_an_unaligned_message() -> None:
    new, old = mixed()
    round_trip(new, old, offset=1)
    round_trip(new.view(torch.uint8).repeat(2)[:-1], old.view(torch.uint8).repeat(2)[:-1], offset=3)


@pytest.mark.parametrize("numel", [0, 1, 9])
def test_tiny_tensors_round_trip(numel: int) -> None:
    new, old = stepped(numel, 1e-3)
    round_trip(new, old)
    round_trip(old, old)


@pytest.mark.parametrize("step", [61, pytest.param(1, marks=pytest.mark.long)])
def test_differences_of_every_width_are_coded(step: int) -> None:
    differences = torch.arange(-(2**15), 2**15, step).short()
    old = random_bytes(6 * len(differences)).view(torch.float16)
    new = old.clone()
    new.view(torch.int16)[::3] += differences
    round_trip(new, old)


def test_a_unary_part_may_have_more_bits_than_int16_counts() -> None:
    new, old = torch.zeros(2, BLOCK, dtype=torch.bfloat16)
    new.view(torch.int16).fill_(64)[:1000] = 128
    round_trip(new, old)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.uint8], ids=str)
def test_a_body_of_a_known_size_equals_that_of_a_message(dtype: torch.dtype) -> None:
    new, old = (tensor.view(dtype).to(DEVICE) for tensor in mixed())
    body = new.new_empty(int(lossless.body_bytes(new, old)), dtype=torch.uint8)
    lossless.encode_body(new, old, body)
    assert same_bytes(body, encode_in_torch(new, old)[lossless.HEADER_BYTES :])


def test_more_blocks_than_a_chunk_are_located() -> None:
    sizes = random_bytes(2051).long() % 3
    bitmap = sum(1 << block for block, size in enumerate(sizes.tolist()) if size).to_bytes(257, "little")
    table = sizes[sizes > 0].short().view(torch.uint8)
    body = torch.cat([table.new_tensor(list(bitmap)), random_bytes(int(sizes.sum())), table]).to(DEVICE)
    spans = body.new_empty((len(sizes), 2), dtype=torch.int64)
    lossless_gpu._kernels().locate[(1,)](body, len(body), 2 * BLOCK * len(sizes), spans, **lossless_gpu._OPTIONS)
    assert torch.equal(spans.cpu(), torch.stack([len(bitmap) + sizes.cumsum(0) - sizes, sizes], 1))


def test_a_damaged_message_writes_only_to_the_base() -> None:
    new, old = stepped(900)
    intact = encode_in_torch(new, old)
    for message in (intact[:16], intact[:17], intact[:-1], intact.repeat(2), *damaged(intact, 25)):
        before, base, after = old.repeat(3).to(DEVICE).chunk(3)
        with pytest.raises(lossless.DamagedMessage):
            lossless.decode_(message.to(DEVICE), base)
        assert same_bytes(before, old)
        assert same_bytes(after, old)


@pytest.mark.emulated
def test_the_host_waits_once_per_message_and_launches_do_not_grow() -> None:
    launches = set()
    for numel in (100, 2 * BLOCK):
        new, base = (tensor.to(DEVICE) for tensor in stepped(numel))
        with counted() as without_base:
            lossless.checksum(new)
            lossless.encode(new, None)
        with counted() as encoding:
            message = lossless.encode(new, base)
        with counted() as decoding:
            lossless.decode_(message, base)
        assert [counts.syncs.total() for counts in (without_base, encoding, decoding)] == [0, 1, 1]
        launches.add((without_base.launches, encoding.launches, decoding.launches))
    assert len(launches) == 1


@pytest.mark.gpu
def test_a_gpu_without_triton_runs_the_torch_code() -> None:
    with mock.patch.multiple(lossless, _implementation=select_implementation, has_kernels=lambda device: False):
        assert select_implementation(DEVICE) is lossless_reference
        round_trip(*mixed())
