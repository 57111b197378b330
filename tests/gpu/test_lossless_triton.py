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
    for launcher in ("decode_", "checksums", "append_bodies"):
        with mock.patch.object(lossless_gpu, launcher):
            assert not lossless._self_test(DEVICE)


@pytest.mark.parametrize("numel", [0, 1, BLOCK + 3])
def test_rows_have_the_checksums_that_they_have_alone(numel: int) -> None:
    rows = stepped(6 * (numel + 1))[0].to(DEVICE).view(6, -1)[1::2, 1:]
    assert lossless.checksums(list(rows)).tolist() == [int(lossless.checksum(row)) for row in rows]


def test_one_launch_hashes_separate_tensors_of_any_length_and_dtype() -> None:
    data = [random_bytes(nbytes) for nbytes in (0, 2 * BLOCK + 2, 0, 0, 7, 4 * BLOCK, 12, 0)]
    tensors = [one.to(DEVICE) for one in data]
    tensors[1] = tensors[1].view(torch.bfloat16)
    assert lossless.checksums(tensors).tolist() == [int(lossless_reference.checksum(one)) for one in data]
    with pytest.raises(ValueError, match="tensors must be one-dimensional and contiguous"):
        lossless.checksums([tensors[1], tensors[5][::2]])
    with pytest.raises(ValueError, match="tensors must be on"):
        lossless.checksums([tensors[1], tensors[5].to("meta")])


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
@pytest.mark.parametrize("missing", [0, 1])
def test_bodies_equal_those_of_messages_as_far_as_they_fit(dtype: torch.dtype, missing: int) -> None:
    pairs = [stepped(5), mixed(), (stepped(9)[0],) * 2, stepped(8 * BLOCK + 1, 1e-7), stepped(BLOCK + 7)]
    new, old = ([pair[side].view(dtype) for pair in pairs] for side in (0, 1))
    expected = [
        lossless_reference.encode(one.view(torch.uint8), other.view(torch.uint8), dtype == torch.bfloat16)
        for one, other in zip(new, old, strict=True)
    ]
    room = lossless.Bodies.room_for(sum(map(len, expected)) - 8 * missing)
    memory = torch.full((room + 16,), 7, dtype=torch.uint8, device=DEVICE)
    bodies = lossless.Bodies(memory[:room], len(pairs))
    for batch in (slice(2), slice(2, None)):
        bodies.append(*([tensor.to(DEVICE) for tensor in side[batch]] for side in (new, old)))
    assert bodies.sizes.tolist() == list(map(len, expected))
    found = bodies.split(bodies.sizes.tolist())
    assert len(found) == len(pairs) - missing
    assert all(map(same_bytes, found, expected))
    assert memory[room:].tolist() == [7] * 16


@pytest.mark.long
def test_blocks_are_located_after_more_bytes_of_flags_and_more_sizes_than_a_chunk() -> None:
    blocks = 8 * 512 + 11
    sizes = random_bytes(blocks).long() % 3  # too short to change anything
    checked = [0, 700, 1601, blocks - 1]
    sizes[checked] = 2 * BLOCK
    bitmap = sum(1 << block for block, size in enumerate(sizes.tolist()) if size).to_bytes(-(-blocks // 8), "little")
    parts = random_bytes(int(sizes.sum()))
    table = sizes[sizes > 0].short().view(torch.uint8)
    body = torch.cat([table.new_tensor(list(bitmap)), parts, table]).to(DEVICE)
    base = body.new_zeros(blocks, 2 * BLOCK)
    lossless_gpu.decode_(body, base.view(-1), is_half=False)
    expected = parts.split(sizes.tolist())
    assert all(same_bytes(base[block], expected[block]) for block in checked)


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
