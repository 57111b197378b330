"""The arguments of the passes in `sparse/passes_reference.py`, and the tables that their kernels read.

A table has the addresses of all matrices, so one call of a kernel covers any number of them, wherever they are.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK

RIDGE = 1e-3  # It bounds R if columns of L are nearly parallel, where the rounding of R would be amplified.
GRAMS = 2 * MAX_RANK**2  # the elements of L^T L and of its inverse
COUNTS = 4  # of a gradient: its nonzeros, the rows and the columns that have any, and a hash of the rows' numbers
HASH_MASK = 0xFFFF
HASH_FACTOR = 0x9E37


class Entry(NamedTuple):
    """One matrix, with fewer than 2^31 elements. Its tensors are contiguous, and all but the first aligned to 16 bytes.

    Only the third pass needs the last four.

    Attributes:
        slices: Into how many its rows are cut, as in `collectives/turns.py`.
        latest: The index of the slice that has arrived last.
    """

    gradient: Tensor  # (rows, columns)
    rank: int
    basis: Tensor  # V^T: (MAX_RANK, columns), float32
    carry: Tensor | None = None  # (rows, columns), bfloat16
    late: Tensor | None = None  # the same
    slices: int = 1
    latest: int = 0


class Place(NamedTuple):
    """A matrix's shape, and where it begins in the buffers of a `Group`."""

    rows: int
    columns: int
    sketch: int
    right: int
    factors: int


class Group:
    """Matrices whose gradients have one dtype and device, during one exchange.

    Attributes:
        sketches: Each matrix's (G V)^T. The ranks average it after the first pass.
        counts: Each matrix's `COUNTS`, from the first pass.
        rights: Each matrix's R^T. The ranks average it after the second pass.
        factors: Each matrix's `GRAMS`, own R^T and L^T, which the second pass leaves for the third. Both
            factors have room for `MAX_RANK` rows.
        table: A row per matrix, which is the `Row` of `passes.c`.
        uploaded: The GPU kernels' copy of the table. Addresses may change in every step, so it is not cached.
    """

    def __init__(self, entries: Sequence[Entry], loss_scale: Tensor | float, sketches: Tensor | None = None) -> None:
        self.entries = entries
        self.loss_scale = loss_scale
        self.places: list[Place] = []
        sketch = right = factors = 0
        for entry in entries:
            rows, columns = entry.gradient.shape
            self.places.append(Place(rows, columns, sketch, right, factors))
            sketch += entry.rank * rows
            right += entry.rank * columns
            factors += GRAMS + MAX_RANK * (columns + rows)
        like = entries[0].gradient
        self.sketches = like.new_empty(sketch, dtype=torch.bfloat16) if sketches is None else sketches
        self.counts = like.new_empty(len(entries), COUNTS, dtype=torch.int32)
        self.rights = like.new_empty(right, dtype=torch.bfloat16)
        self.factors = like.new_empty(factors, dtype=torch.float32)
        self.table = tuple(chain.from_iterable(map(_row, entries, self.places)))
        self.uploaded: Tensor | None = None

    def narrowed(self, entries: dict[int, Entry]) -> Group:
        """Return a group with these entries in place of the matrices at their indices, and with their sketches."""
        sketches = self.sketches
        if len(entries) < len(self.entries):
            parts = sketches.split_with_sizes([entry.rank * len(entry.gradient) for entry in self.entries])
            sketches = torch.cat([parts[index] for index in entries])
        return Group(list(entries.values()), self.loss_scale, sketches)


class Slice(NamedTuple):
    """Elements [start, stop) of a contiguous bfloat16 matrix."""

    start: int
    stop: int
    matrix: Tensor


def slice_table(slices: Sequence[Slice]) -> tuple[int, ...]:
    """Return the `Slice` of `passes.c` for each slice. They follow each other in a flat buffer without gaps."""
    table: list[int] = []
    offset = 0
    for start, stop, matrix in slices:
        table += offset, stop - start, matrix.data_ptr() + 2 * start
        offset += stop - start
    return tuple(table)


def _row(entry: Entry, place: Place) -> tuple[int, ...]:
    tensors = entry.gradient, entry.basis, entry.carry, entry.late
    return (
        *place,
        entry.rank,
        entry.slices,
        entry.latest,
        *(0 if tensor is None else tensor.data_ptr() for tensor in tensors),
    )
