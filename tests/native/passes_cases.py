"""Buckets with every kind of matrix, and the comparison of a kernel of `sparse` for replicas with the torch code."""

from __future__ import annotations

import math

import torch

from decent_opt.config.shares import MAX_RANK
from decent_opt.native.passes_table import Bucket, Entry, Slice
from decent_opt.sparse import passes_reference

CPU = torch.device("cpu")

# Rows, columns, rank and kind. The first two are aligned, and the rest have odd rows or begin at an odd offset.
MATRICES = [
    (140, 132, 4, "dense"),
    (17, 520, 3, "repeated"),
    (19, 35, 1, "stale"),
    (16, 36, 2, "mask"),
    (17, 33, 2, "dead rows and columns"),
    (16, 33, 2, "pruned"),
    (16, 33, 1, "unused"),
    (16, 33, 2, "overflow"),
]
FLAGS = [[1, 1, 1, 0], [1, 1, 1, 0], [1, 1, 1, 1], [1, 1, 0, 0], [1, 1, 1, 0], [1, 0, 0, 0], [0, 0, 0, 0], [1, 1, 1, 0]]


def bucket_on(device, dtype, loss_scale, is_cumulative):
    generator = torch.Generator().manual_seed(0)
    entries = []
    gradients = []
    for rows, columns, rank, kind in MATRICES:
        gradient, carry, late, if_skipped = torch.randn(4, rows, columns, generator=generator)
        late[:, ::3] = 0
        late[0, 0] = -0.0
        if kind == "mask":
            gradient.view(-1)[::7] = 0
        elif kind == "dead rows and columns":
            gradient[:9] = gradient[:, ::2] = 0
        elif kind == "pruned":
            gradient.view(-1)[::2] = 0
        elif kind == "unused":
            gradient.zero_()
        elif kind == "overflow":
            gradient[2, 3] = math.inf
        matrices = [matrix.to(device, torch.bfloat16) for matrix in (carry, late, if_skipped)]
        if loss_scale == 1:
            matrices[2] = None
        basis = torch.randn(MAX_RANK, columns, generator=generator).to(device)
        flags = kind == "stale", kind == "repeated"
        entries.append(Entry(sum(map(len, gradients)), rank, *flags, *matrices, basis, basis.new_full((), 0.4)))
        gradients.append(gradient.flatten())
    scale = 1.0 if loss_scale == 1 else torch.tensor(loss_scale, device=device)
    return Bucket(torch.cat(gradients).to(device, dtype), entries, 2 / 9, scale, is_cumulative)


def assert_close(found, expected):
    """Sums differ in their order, which can move a bfloat16 result to its neighbor, and the carry by L times that."""
    found, expected = (tensor.cpu().float().nan_to_num(math.nan, math.nan, math.nan) for tensor in (found, expected))
    torch.testing.assert_close(found, expected, rtol=2**-7, atol=2**-6, equal_nan=True)


def assert_same_bits(found, expected):
    """NaNs may differ in their payload."""
    found, expected = (tensor.cpu().float().nan_to_num(0.5).view(torch.int32) for tensor in (found, expected))
    assert torch.equal(found, expected)


def check_passes(passes, device, dtype, loss_scale, is_cumulative):
    """Run the three passes, with other means than a rank's own factors, as on several ranks."""
    found = bucket_on(device, dtype, loss_scale, is_cumulative)
    expected = bucket_on(CPU, dtype, loss_scale, is_cumulative)
    passes.add_and_sketch_(found)
    passes_reference.add_and_sketch_(expected)
    assert [views.flags.tolist() for _, views in passes_reference.matrices_of(found)] == FLAGS
    for (_, ours), (_, theirs) in zip(*map(passes_reference.matrices_of, (found, expected)), strict=True):
        assert_close(ours.sketch / 16, theirs.sketch / 16)  # Its terms are of size 1, and its sums of 6 to 30.
    found.sketches.copy_(expected.sketches.mul_(0.75))

    passes.project_(found)
    passes_reference.project_(expected)
    assert_close(found.rights, expected.rights)
    found.rights.copy_(expected.rights.mul_(torch.linspace(-2, 2, len(expected.rights))))

    passes.deliver_(found)
    passes_reference.deliver_(expected)
    assert_same_bits(found.buffer, expected.buffer)
    for ours, theirs in zip(found.entries, expected.entries, strict=True):
        assert_same_bits(ours.late, theirs.late)
        assert_same_bits(ours.rate, theirs.rate)
        assert_close(ours.carry, theirs.carry)
        torch.testing.assert_close(ours.basis.cpu(), theirs.basis, rtol=1e-3, atol=1e-4)
        if ours.if_skipped is not None:
            assert_close(ours.if_skipped, theirs.if_skipped)
    assert not found.entries[-1].carry.any()


def check_slices(passes, device):
    def run(passes, device):
        entries = bucket_on(device, torch.float32, 4.0, is_cumulative=True).entries[:3]
        spans = [(132, 9240), (520, 1040), (35, 140)]
        flat = entries[0].late.new_empty(sum(stop - start for start, stop in spans))
        saved = [entries[0].if_skipped, None, entries[2].if_skipped]
        passes.take_slices_([Slice(*spans[i], entries[i].carry, saved[i]) for i in range(3)], flat)
        flat[:2] = torch.tensor([math.inf, math.nan])
        passes.add_slices_([Slice(*spans[i], entries[i].late) for i in range(3)], flat)
        return [flat, *(matrix for entry in entries for matrix in (entry.carry, entry.late, entry.if_skipped))]

    for found, expected in zip(run(passes, device), run(passes_reference, CPU), strict=True):
        assert_same_bits(found, expected)
