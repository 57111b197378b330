"""Cyclic m/n blocks (after arXiv 1901.09437): a matrix is cut into p slices of rows, which are sent in turn."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import NamedTuple

from decent_opt.compression.tiles import Matrix

Places = Iterable[tuple[Hashable, Matrix]]
"""Matrices of a flat buffer, each with a key that identifies it across steps."""


class Turn(NamedTuple):
    """Selects one of `period` slices of each matrix. One that is too small gets fewer if `may_halve`, or is whole."""

    number: int
    period: int
    may_halve: bool = False

    def later(self, steps: int) -> Turn:
        """Return the turn after so many steps."""
        return self._replace(number=(self.number + steps) % self.period)

    def of(self, matrix: Matrix) -> Turn:
        """Return the turn that applies to a matrix."""
        period = self.period
        while period > 1 and not is_sliced(matrix, period):
            period = period // 2 if self.may_halve else 1
        return Turn(self.number % period, period)

    def slice_of(self, matrix: Matrix) -> Matrix:
        """Return the rows that are due."""
        number, period, _ = self.of(matrix)
        first = matrix.rows * number // period
        stop = matrix.rows * (number + 1) // period
        return Matrix(matrix.offset + first * matrix.columns, stop - first, matrix.columns)


WHOLE = Turn(0, 1)


def is_sliced(matrix: Matrix, period: int) -> bool:
    """Return False for a vector, and for a matrix whose slices would be too small to quantize."""
    return period > 1 and matrix._replace(rows=matrix.rows // period).quantized
