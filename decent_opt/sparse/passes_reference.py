"""The passes of `fresh_and_late.py` in torch, one matrix at a time. They define what the kernels in `native/` do.

Whatever reaches a gradient or a late part must have the same bits in all implementations, given the same means of the
factors. Those operations are therefore exact, or elementwise and rounded once. A rank's carry, its own factors and its
basis may differ by rounding.

Unless a matrix `is_dense`, L R^T counts as zero where its late part is. No slice has had a nonzero there, as with a
mask.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK
from decent_opt.native.passes_table import DENSE_SHARE, FLAGS, FULL_SHARE, GRAMS, Bucket, Entry, Slice
from decent_opt.sparse import low_rank


class Views(NamedTuple):
    """One matrix's parts of the buffers of a `Bucket`. Factors have the shape (rows or columns, rank)."""

    gradient: Tensor
    sketch: Tensor
    flags: Tensor
    right: Tensor
    own_right: Tensor
    left: Tensor


def add_and_sketch_(bucket: Bucket) -> None:
    """Apply carry += gradient / loss scale, and fill `bucket.sketches` with carry V and this rank's flags."""
    for entry, views in matrices_of(bucket):
        total = views.gradient.float() / bucket.loss_scale + entry.carry
        if not entry.is_repeated and entry.if_skipped is not None:
            entry.if_skipped.copy_(entry.carry)
        if entry.is_repeated and bucket.is_cumulative:
            # The earlier pass's share returns to `late`, or it would wait for another period.
            share = _share_of(entry.late, entry.rate / (1 - entry.rate))
            entry.late.add_(share)
            total -= share
            if entry.if_skipped is not None:
                entry.if_skipped.sub_(share)
        entry.carry.copy_(total)
        views.sketch.copy_(total @ entry.basis[: entry.rank].T)

        nonzeros = views.gradient.ne(0)
        elements = nonzeros.any(1).sum() * nonzeros.any(0).sum()
        count = nonzeros.count_nonzero()
        views.flags[:3] = torch.stack([count > least * elements for least in (0, FULL_SHARE, DENSE_SHARE)])
        views.flags[3].fill_(entry.is_stale)


def project_(bucket: Bucket) -> None:
    """Compute L from the mean sketch, and fill `bucket.rights` with this rank's R."""
    for entry, views in matrices_of(bucket):
        _, is_full, _, _ = views.flags > 0
        views.left.copy_(low_rank.left_factor(views.sketch) * is_full)
        views.right.copy_(entry.carry.float().T @ low_rank.dual_of(views.left))
        views.own_right.copy_(views.right)


def deliver_(bucket: Bucket) -> None:
    """Apply carry -= L (own R)^T, overwrite the gradient with (L R^T + a share of late) loss scale, and update V.

    What is not finite in the carry becomes zero. If the engine adds up the results of a step's backward passes, only
    the first gets a share.
    """
    for entry, views in matrices_of(bucket):
        is_used, _, is_dense, is_stale = views.flags > 0
        is_masked = entry.late.eq(0).logical_and_(~is_dense)
        own = (views.left @ views.own_right.T).masked_fill_(is_masked, 0)
        entry.carry.copy_((entry.carry - own).nan_to_num_(0, 0, 0))

        is_due = bucket.is_cumulative or not entry.is_repeated
        entry.rate.copy_(is_used.float() * (bucket.rate if is_due else 0))
        share = take_share_(entry.late, entry.rate, is_stale)
        if entry.if_skipped is not None:
            entry.if_skipped.add_(share)
        fresh = (views.left @ low_rank.on_grid(views.right).T).masked_fill_(is_masked, 0)
        views.gradient.copy_(fresh.add_(share).mul_(bucket.loss_scale))

        basis = entry.basis[: entry.rank].T
        basis.copy_(low_rank.next_basis(views.left, views.right, basis))


def take_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Move slices of carries into a flat buffer. They also leave the carries that would undo the step."""
    for (start, stop, carry, if_skipped), values in zip(slices, _parts(flat, slices), strict=True):
        values.copy_(carry.view(-1)[start:stop])
        carry.view(-1)[start:stop].zero_()
        if if_skipped is not None:
            if_skipped.view(-1)[start:stop].sub_(values)


def add_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Add the finite elements of a flat buffer to slices of late parts."""
    for (start, stop, late, _), values in zip(slices, _parts(flat, slices), strict=True):
        late.view(-1)[start:stop].add_(values.nan_to_num(0, 0, 0))


def take_share_(late: Tensor, rate: Tensor, is_stale: Tensor) -> Tensor:
    """Zero a late part if it is stale, and move a share out of it."""
    share = _share_of(late.masked_fill_(is_stale, 0), rate)
    late.sub_(share)
    return share


def matrices_of(bucket: Bucket) -> Iterator[tuple[Entry, Views]]:
    """Yield each matrix of a bucket with its views."""
    for entry, (rows, columns, sketch, right, factors) in zip(bucket.entries, bucket.places, strict=True):
        own_right = factors + GRAMS
        views = Views(
            gradient=bucket.buffer.narrow(0, entry.offset, rows * columns).view(rows, columns),
            sketch=_factor(bucket.sketches, sketch, rows, entry.rank),
            flags=bucket.sketches.narrow(0, sketch + entry.rank * rows, FLAGS),
            right=_factor(bucket.rights, right, columns, entry.rank),
            own_right=_factor(bucket.factors, own_right, columns, entry.rank),
            left=_factor(bucket.factors, own_right + MAX_RANK * columns, rows, entry.rank),
        )
        yield entry, views


def _factor(flat: Tensor, start: int, length: int, rank: int) -> Tensor:
    return flat.narrow(0, start, rank * length).view(rank, length).T


def _share_of(late: Tensor, rate: Tensor) -> Tensor:
    """Adding zero turns -0 into 0, so that the sign of a zero in L R^T, which libraries differ in, has no effect."""
    return late.float().mul_(rate).add_(0.0)


def _parts(flat: Tensor, slices: Sequence[Slice]) -> Sequence[Tensor]:
    return flat.split_with_sizes([stop - start for start, stop, *_ in slices])
