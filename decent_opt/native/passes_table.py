"""The arguments of the passes in `sparse/passes_reference.py`, and the tables that their kernels read.

A table has the addresses of all matrices, so one call of a kernel covers any number of them, whatever their shapes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK

RIDGE = 1e-3  # It bounds R if columns of L are nearly parallel, where the rounding of R would be amplified.
DENSE_SHARE = 0.99  # of nonzeros. Terms that cancel leave fewer zeros.
FULL_SHARE = 0.6  # Pruning usually masks at least a half. Between two ReLUs, a batch of 8 left a tenth of zeros.
FLAGS = 4  # is_used, is_full, is_dense and is_stale
GRAMS = 2 * MAX_RANK**2  # the elements of L^T L and of its inverse


class Entry(NamedTuple):
    """One matrix of a bucket, with fewer than 2^31 elements. Its tensors are contiguous, and aligned to 16 bytes.

    Attributes:
        offset: Where its gradient begins in the bucket's buffer.
        is_stale: This rank's flag.
        is_repeated: Whether an earlier backward pass of this step had the matrix too.
    """

    offset: int
    rank: int
    is_stale: bool
    is_repeated: bool
    carry: Tensor  # (rows, columns), bfloat16
    late: Tensor  # the same
    if_skipped: Tensor | None  # the same
    basis: Tensor  # V^T: (MAX_RANK, columns), float32
    rate: Tensor  # (), float32


class Place(NamedTuple):
    """A matrix's shape, and where it begins in the buffers of a `Bucket`."""

    rows: int
    columns: int
    sketch: int
    right: int
    factors: int


class Bucket:
    """The delayed matrices of a flat buffer of gradients, during one exchange.

    Attributes:
        rate: The share of the late parts that is due.
        is_cumulative: Whether the buffer includes the results of this step's earlier backward passes.
        sketches: Each matrix's (C V)^T and `FLAGS`. The ranks average it after the first pass.
        rights: Each matrix's R^T. The ranks average it after the second pass.
        factors: Each matrix's `GRAMS`, own R^T and L^T, which the second pass leaves for the third. Both
            factors have room for `MAX_RANK` rows.
        table: A row per matrix, which is the `Row` of `passes.c`.
    """

    def __init__(
        self, buffer: Tensor, entries: Sequence[Entry], rate: float, loss_scale: Tensor | float, is_cumulative: bool
    ) -> None:
        self.buffer = buffer
        self.entries = entries
        self.rate = rate
        self.loss_scale = loss_scale
        self.is_cumulative = is_cumulative
        self.places: list[Place] = []
        sketch = right = factors = 0
        for entry in entries:
            rows, columns = entry.late.shape
            self.places.append(Place(rows, columns, sketch, right, factors))
            sketch += entry.rank * rows + FLAGS
            right += entry.rank * columns
            factors += GRAMS + MAX_RANK * (columns + rows)
        self.sketches = buffer.new_empty(sketch, dtype=torch.bfloat16)
        self.rights = buffer.new_empty(right, dtype=torch.bfloat16)
        self.factors = buffer.new_empty(factors, dtype=torch.float32)
        self.table = tuple(chain.from_iterable(map(_row, entries, self.places)))


class Slice(NamedTuple):
    """Elements [start, stop) of a contiguous bfloat16 matrix, and of its `if_skipped` if it is a carry."""

    start: int
    stop: int
    matrix: Tensor
    if_skipped: Tensor | None = None


def slice_table(slices: Sequence[Slice]) -> tuple[int, ...]:
    """Return the `Slice` of `passes.c` for each slice. They follow each other in a flat buffer without gaps."""
    table: list[int] = []
    offset = 0
    for start, stop, matrix, if_skipped in slices:
        skipped = 0 if if_skipped is None else if_skipped.data_ptr() + 2 * start
        table += offset, stop - start, matrix.data_ptr() + 2 * start, skipped
        offset += stop - start
    return tuple(table)


def _row(entry: Entry, place: Place) -> tuple[int, ...]:
    offset, rank, is_stale, is_repeated, carry, late, if_skipped, basis, rate = entry
    matrices = carry.data_ptr(), late.data_ptr(), 0 if if_skipped is None else if_skipped.data_ptr()
    return *place, offset, rank, is_stale, is_repeated, *matrices, basis.data_ptr(), rate.data_ptr()
