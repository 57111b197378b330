"""The Triton kernels of `sparse` for replicas match the torch code, and bit for bit where replicas depend on it."""

from __future__ import annotations

import pytest
import torch
from emulated_gpu.activation import is_active
from emulated_gpu.checks import counted

from decent_opt.config.shares import MAX_RANK
from decent_opt.native import passes_gpu
from decent_opt.native.passes_table import Entry, Group
from decent_opt.sparse import passes, passes_reference
from tests.gpu.real_kernels import DEVICE
from tests.gpu.real_kernels import real_kernels as real_kernels
from tests.native.passes_cases import assert_close, assert_same_bits, check_passes, check_slices, group_on


@pytest.mark.parametrize(
    ("dtype", "loss_scale"),
    [
        (torch.float32, 3000.0),
        pytest.param(torch.bfloat16, 1.0, marks=pytest.mark.long),
        pytest.param(torch.float16, 3000.0, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_the_passes_match_the_reference(dtype: torch.dtype, loss_scale: float) -> None:
    check_passes(passes_gpu, DEVICE, dtype, loss_scale)
    assert not any(zeros.any() for zeros in passes_gpu._zeros.values())


def test_slices_are_taken_and_added_bit_for_bit() -> None:
    check_slices(passes_gpu, DEVICE)


def test_the_self_test_passes() -> None:
    assert passes._SelfTest(torch.float16)(DEVICE)


@pytest.mark.emulated
def test_a_group_takes_four_launches_and_no_synchronization() -> None:
    group = Group(group_on(DEVICE, torch.float32, 1.0).entries[2:5], 1.0)
    for _ in range(2):  # The first exchange uploads the tables.
        with counted() as counts:
            passes_gpu.sketch_(group)
            passes_gpu.project_(group)
            passes_gpu.deliver_(group, 2)
        assert not counts.syncs
    assert counts.launches == 4


@pytest.mark.gpu
@pytest.mark.skipif(is_active(), reason="the interpreter runs one program at a time, and slowly")
def test_many_programs_give_the_same_bits_in_every_run() -> None:
    def new_group() -> Group:
        generator = torch.Generator(DEVICE).manual_seed(0)
        entries = []
        for rows, columns in [(2048, 8192), (8200, 2048), *[(256, 256)] * 40, (3001, 1027)]:
            gradient, carry, late = torch.randn(3, rows, columns, generator=generator, device=DEVICE)
            basis = torch.randn(MAX_RANK, columns, generator=generator, device=DEVICE)
            entries.append(Entry(gradient, MAX_RANK, basis, carry.bfloat16(), late.bfloat16(), slices=8, latest=3))
        entries[0].gradient[:, ::2] = 0
        return Group(entries, 1.0)

    def results(group: Group) -> list[torch.Tensor]:
        passes_gpu.sketch_(group)
        passes_gpu.project_(group)
        passes_gpu.deliver_(group, 7)
        gradients = torch.cat([entry.gradient.view(-1) for entry in group.entries])
        return [group.sketches, group.rights, gradients, group.counts, *(entry.basis for entry in group.entries)]

    first = results(new_group())
    for _ in range(20):
        assert all(map(torch.equal, results(new_group()), first))

    expected = new_group()
    passes_reference.sketch_(expected)
    assert_close(first[0], expected.sketches)
    assert torch.equal(first[3], expected.counts)
    expected.sketches.copy_(first[0])
    passes_reference.project_(expected)
    assert_close(first[1], expected.rights)
    expected.rights.copy_(first[1])
    passes_reference.deliver_(expected, 7)
    assert_same_bits(first[2], torch.cat([entry.gradient.view(-1) for entry in expected.entries]))
