"""Cyclic m/n blocks (after arXiv 1901.09437): a matrix is cut into p slices of rows, which are sent in turn."""

from __future__ import annotations

from typing import NamedTuple

from decent_opt.compression.tiles import Matrix


class Turn(NamedTuple):
    """Selects one of `period` slices of each matrix."""

    number: int
    period: int

    def later(self, steps: int) -> Turn:
        """Return the turn after so many steps."""
        return Turn((self.number + steps) % self.period, self.period)

    def slice_of(self, matrix: Matrix) -> Matrix:
        """Return the rows that are due, which are all unless the matrix `is_sliced`."""
        if not is_sliced(matrix, self.period):
            return matrix
        first = matrix.rows * self.number // self.period
        stop = matrix.rows * (self.number + 1) // self.period
        return Matrix(matrix.offset + first * matrix.columns, stop - first, matrix.columns)


WHOLE = Turn(0, 1)


def is_sliced(matrix: Matrix, period: int) -> bool:
    """Return False for a vector, and for a matrix whose slices would be too small to quantize."""
    return period > 1 and matrix._replace(rows=matrix.rows // period).quantized
