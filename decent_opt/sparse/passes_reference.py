"""The passes of `fresh_and_late.py` in torch, one matrix at a time. They define what the kernels in `native/` do.

Whatever reaches a gradient or a late part must have the same bits in all implementations, given the same means of the
factors. Those operations are therefore exact, or elementwise and rounded once. A rank's carry, its own factors and its
basis may differ by rounding. G is a gradient without the loss scale. The last two passes get only finite ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK
from decent_opt.native.passes_table import GRAMS, HASH_FACTOR, HASH_MASK, Entry, Group, Slice
from decent_opt.sparse import low_rank


class Views(NamedTuple):
    """One matrix's parts of the buffers of a `Group`. Factors have the shape (rows or columns, rank)."""

    sketch: Tensor
    counts: Tensor
    right: Tensor
    own_right: Tensor
    left: Tensor


def sketch_(group: Group) -> None:
    """Fill `group.sketches` with G V, and `group.counts`. Nothing else changes."""
    for entry, views in matrices_of(group):
        views.sketch.copy_(entry.gradient.float() @ entry.basis[: entry.rank].T / group.loss_scale)
        nonzeros = entry.gradient.ne(0)
        by_row = nonzeros.sum(1)
        rows = torch.arange(len(by_row), device=by_row.device)
        weights = (rows * HASH_FACTOR ^ rows >> 3) & HASH_MASK | 1
        used = by_row.count_nonzero(), nonzeros.any(0).sum()
        views.counts.copy_(torch.stack([by_row.sum(), *used, (by_row * weights).sum() & HASH_MASK]))


def project_(group: Group) -> None:
    """Compute L from the mean sketch, and fill `group.rights` with this rank's R."""
    for entry, views in matrices_of(group):
        views.left.copy_(low_rank.left_factor(views.sketch))
        views.right.copy_(entry.gradient.float().T @ low_rank.dual_of(views.left) / group.loss_scale)
        views.own_right.copy_(views.right)


def deliver_(group: Group, spread: int) -> None:
    """Apply carry += G - L (own R)^T, overwrite the gradient with (L R^T + a share of late) loss scale, and update V.

    A slice's rows of `late` are delivered in `spread` equal shares, or in fewer if their next slice arrives earlier.
    """
    for entry, views in matrices_of(group):
        assert entry.carry is not None and entry.late is not None
        rest = entry.gradient.float() / group.loss_scale - views.left @ views.own_right.T
        entry.carry.copy_(rest.add_(entry.carry))

        rows = len(entry.late)
        indices = (torch.arange(1, rows + 1, device=entry.late.device) * entry.slices - 1) // rows
        shares_left = (min(spread, entry.slices) - (entry.latest - indices) % entry.slices).clamp(min=1)
        # Adding zero turns -0 into 0, so that the sign of a zero in L R^T, which libraries differ in, has no effect.
        share = entry.late.float().mul_(1 / shares_left.float()[:, None]).add_(0.0)
        entry.late.sub_(share)
        fresh = views.left @ low_rank.on_grid(views.right).T
        entry.gradient.copy_(fresh.add_(share).mul_(group.loss_scale))

        basis = entry.basis[: entry.rank].T
        basis.copy_(low_rank.next_basis(views.left, views.right, basis))


def take_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Move slices of carries into a flat buffer."""
    for (start, stop, carry), values in zip(slices, _parts(flat, slices), strict=True):
        values.copy_(carry.view(-1)[start:stop])
        carry.view(-1)[start:stop].zero_()


def add_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Add the finite elements of a flat buffer to slices of late parts."""
    for (start, stop, late), values in zip(slices, _parts(flat, slices), strict=True):
        late.view(-1)[start:stop].add_(values.nan_to_num(0, 0, 0))


def matrices_of(group: Group) -> Iterator[tuple[Entry, Views]]:
    """Yield each matrix of a group with its views."""
    for entry, counts, place in zip(group.entries, group.counts, group.places, strict=True):
        rows, columns, sketch, right, factors = place
        own_right = factors + GRAMS
        views = Views(
            sketch=_factor(group.sketches, sketch, rows, entry.rank),
            counts=counts,
            right=_factor(group.rights, right, columns, entry.rank),
            own_right=_factor(group.factors, own_right, columns, entry.rank),
            left=_factor(group.factors, own_right + MAX_RANK * columns, rows, entry.rank),
        )
        yield entry, views


def _factor(flat: Tensor, start: int, length: int, rank: int) -> Tensor:
    return flat.narrow(0, start, rank * length).view(rank, length).T


def _parts(flat: Tensor, slices: Sequence[Slice]) -> Sequence[Tensor]:
    return flat.split_with_sizes([stop - start for start, stop, _ in slices])
