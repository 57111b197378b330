"""The Triton kernels of `sparse` for replicas match the torch code, and bit for bit where replicas depend on it."""

from __future__ import annotations

import pytest
import torch
from emulated_gpu.activation import is_active
from emulated_gpu.checks import counted

from decent_opt.config.shares import MAX_RANK
from decent_opt.native import passes_gpu
from decent_opt.native.passes_table import Bucket, Entry
from decent_opt.sparse import passes, passes_reference
from tests.gpu.real_kernels import DEVICE
from tests.gpu.real_kernels import real_kernels as real_kernels
from tests.native.passes_cases import assert_close, assert_same_bits, bucket_on, check_passes, check_slices


@pytest.mark.parametrize(
    ("dtype", "loss_scale", "is_cumulative"),
    [
        (torch.float32, 3000.0, True),
        pytest.param(torch.bfloat16, 1.0, False, marks=pytest.mark.long),
        pytest.param(torch.float16, 3000.0, False, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_the_passes_match_the_reference(dtype: torch.dtype, loss_scale: float, is_cumulative: bool) -> None:
    check_passes(passes_gpu, DEVICE, dtype, loss_scale, is_cumulative)
    assert not any(zeros.any() for zeros in passes_gpu._zeros.values())


def test_slices_are_taken_and_added_bit_for_bit() -> None:
    check_slices(passes_gpu, DEVICE)


def test_the_self_test_passes() -> None:
    assert passes._SelfTest(torch.float16)(DEVICE)


@pytest.mark.emulated
def test_a_bucket_takes_four_launches_and_no_synchronization() -> None:
    bucket = bucket_on(DEVICE, torch.float32, 1.0, is_cumulative=True)
    bucket = Bucket(bucket.buffer, bucket.entries[2:5], 0.5, 1.0, is_cumulative=True)
    for _ in range(2):  # The first exchange uploads the tables.
        with counted() as counts:
            passes_gpu.add_and_sketch_(bucket)
            passes_gpu.project_(bucket)
            passes_gpu.deliver_(bucket)
        assert not counts.syncs
    assert counts.launches == 4


@pytest.mark.gpu
@pytest.mark.skipif(is_active(), reason="the interpreter runs one program at a time, and slowly")
def test_many_programs_give_the_same_bits_in_every_run() -> None:
    def new_bucket() -> Bucket:
        generator = torch.Generator(DEVICE).manual_seed(0)
        entries = []
        offset = 0
        for rows, columns in [(2048, 8192), (8200, 2048), *[(256, 256)] * 40, (3001, 1027)]:
            carry, late = torch.randn(2, rows, columns, generator=generator, device=DEVICE)
            basis = torch.randn(MAX_RANK, columns, generator=generator, device=DEVICE)
            tensors = carry.bfloat16(), late.bfloat16(), None, basis, basis.new_zeros(())
            entries.append(Entry(offset, MAX_RANK, False, False, *tensors))
            offset += rows * columns
        buffer = torch.randn(offset, generator=generator, device=DEVICE)
        buffer[: 2048 * 8192 : 2] = 0  # whole columns
        return Bucket(buffer, entries, 2 / 9, 1.0, is_cumulative=True)

    def results(bucket: Bucket) -> list[torch.Tensor]:
        passes_gpu.add_and_sketch_(bucket)
        passes_gpu.project_(bucket)
        passes_gpu.deliver_(bucket)
        return [bucket.sketches, bucket.rights, bucket.buffer, *(entry.basis for entry in bucket.entries)]

    first = results(new_bucket())
    for _ in range(20):
        assert all(map(torch.equal, results(new_bucket()), first))

    expected = new_bucket()
    passes_reference.add_and_sketch_(expected)
    assert_close(first[0], expected.sketches)
    expected.sketches.copy_(first[0])
    passes_reference.project_(expected)
    assert_close(first[1], expected.rights)
    expected.rights.copy_(first[1])
    passes_reference.deliver_(expected)
    assert_same_bits(first[2], expected.buffer)
