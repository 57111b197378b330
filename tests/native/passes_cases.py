"""Groups with every kind of matrix, and the comparison of a kernel of `sparse` for replicas with the torch code."""

from __future__ import annotations

import math

import torch

from decent_opt.config.shares import MAX_RANK
from decent_opt.native.passes_table import Entry, Group, Slice
from decent_opt.sparse import passes_reference

CPU = torch.device("cpu")

# Rows, columns, rank and kind. The first two are aligned, and the rest have odd rows or begin at an odd offset.
MATRICES = [
    (140, 132, 4, "dense"),
    (17, 520, 3, "dense"),
    (19, 35, 1, "dense"),
    (16, 36, 2, "mask"),
    (17, 33, 2, "dead rows and columns"),
    (16, 33, 1, "unused"),
]
COUNTS = [[18480, 140, 132], [8840, 17, 520], [665, 19, 35], [493, 16, 36], [128, 8, 16], [0, 0, 0]]


def group_on(device, dtype, loss_scale):
    generator = torch.Generator().manual_seed(0)
    sizes = [rows * columns for rows, columns, *_ in MATRICES]
    buffer = (loss_scale * torch.randn(sum(sizes), generator=generator)).to(device, dtype)
    entries = []
    for (rows, columns, rank, kind), flat in zip(MATRICES, buffer.split(sizes), strict=True):
        gradient = flat.view(rows, columns)
        carry, late = torch.randn(2, rows, columns, generator=generator)
        late[:, ::3] = 0
        late[0, 0] = -0.0
        if kind == "mask":
            flat[::7] = 0
        elif kind == "dead rows and columns":
            gradient[:9] = gradient[:, ::2] = 0
        elif kind == "unused":
            gradient.zero_()
        basis = torch.randn(MAX_RANK, columns, generator=generator).to(device)
        delayed = carry.to(device, torch.bfloat16), late.to(device, torch.bfloat16)
        entries.append(Entry(gradient, rank, basis, *delayed, slices=2 * rank, latest=rank - 1))
    return Group(entries, 1.0 if loss_scale == 1 else torch.tensor(loss_scale, device=device))


def assert_close(found, expected):
    """Sums differ in their order, which can move a bfloat16 result to its neighbor, and the carry by L times that."""
    found, expected = (tensor.cpu().float().nan_to_num(math.nan, math.nan, math.nan) for tensor in (found, expected))
    torch.testing.assert_close(found, expected, rtol=2**-7, atol=2**-6, equal_nan=True)


def assert_same_bits(found, expected):
    """NaNs may differ in their payload."""
    found, expected = (tensor.cpu().float().nan_to_num(0.5).view(torch.int32) for tensor in (found, expected))
    assert torch.equal(found, expected)


def check_passes(passes, device, dtype, loss_scale):
    """Run the three passes, with other means than a rank's own factors, as on several ranks."""
    found = group_on(device, dtype, loss_scale)
    expected = group_on(CPU, dtype, loss_scale)
    passes.sketch_(found)
    passes_reference.sketch_(expected)
    assert found.counts.tolist() == expected.counts.tolist()
    assert found.counts[:, :3].tolist() == COUNTS
    assert_close(found.sketches / 16, expected.sketches / 16)  # Its terms are of size 1, and its sums of 6 to 30.
    found.sketches.copy_(expected.sketches.mul_(0.75))

    passes.project_(found)
    passes_reference.project_(expected)
    assert_close(found.rights, expected.rights)
    found.rights.copy_(expected.rights.mul_(torch.linspace(-2, 2, len(expected.rights))))
    for ours, before in zip(found.entries, group_on(CPU, dtype, loss_scale).entries, strict=True):
        assert all(
            torch.equal(getattr(ours, name).cpu(), getattr(before, name)) for name in ("gradient", "carry", "late")
        )

    passes.deliver_(found, 7)
    passes_reference.deliver_(expected, 7)
    for ours, theirs in zip(found.entries, expected.entries, strict=True):
        assert_same_bits(ours.gradient, theirs.gradient)
        assert_same_bits(ours.late, theirs.late)
        assert_close(ours.carry, theirs.carry)
        torch.testing.assert_close(ours.basis.cpu(), theirs.basis, rtol=1e-3, atol=1e-4)


def check_slices(passes, device):
    def run(passes, device):
        entries = group_on(device, torch.float32, 4.0).entries[:3]
        spans = [(132, 9240), (520, 1040), (35, 140)]
        flat = entries[0].late.new_empty(sum(stop - start for start, stop in spans))
        passes.take_slices_([Slice(*spans[i], entries[i].carry) for i in range(3)], flat)
        flat[:2] = torch.tensor([math.inf, math.nan])
        passes.add_slices_([Slice(*spans[i], entries[i].late) for i in range(3)], flat)
        return [flat, *(matrix for entry in entries for matrix in (entry.carry, entry.late))]

    for found, expected in zip(run(passes, device), run(passes_reference, CPU), strict=True):
        assert_same_bits(found, expected)
