"""How the quantized all-reduce sees a flat buffer: as matrices, each cut into tiles of at most 256 x 256 elements.

A tile is encoded without reference to any other, and its boundaries depend only on the shape of its matrix. Results
therefore depend neither on how tensors are grouped into buckets, which DDP changes after the first step, nor on the
rank that reduces a tile.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

from torch import Tensor

TILE = 256
"""The maximum number of rows and of columns of a tile."""

UNQUANTIZED_TILE = 8192
"""The maximum number of elements of an unquantized tile. In float32 it is about as large as a full 4-bit tile."""


class Matrix(NamedTuple):
    """A row-major matrix that starts at element `offset` of a flat buffer."""

    offset: int
    rows: int
    columns: int

    @property
    def numel(self) -> int:
        """The number of elements."""
        return self.rows * self.columns

    @property
    def quantized(self) -> bool:
        """Whether it is worth quantizing. Vectors would need a scale per element, and tiny matrices mostly padding."""
        return min(self.rows, self.columns) > 1 and self.numel >= TILE


class Tile(NamedTuple):
    """A part of a matrix: element (i, j) is element `offset + i * stride + j` of the flat buffer."""

    offset: int
    rows: int
    columns: int
    stride: int
    quantized: bool


def matrix_of(tensor: Tensor, offset: int = 0) -> Matrix:
    """Return the matrix of a tensor that is stored at `offset` of a flat buffer.

    A dense tensor is stored in memory order, and any other in row-major order, as in DDP's buckets. A complex number
    counts as two elements.
    """
    shape = [tensor.shape[dim] for dim in memory_order(tensor)]
    rows, columns = _rows_and_columns(tuple(shape))
    return Matrix(offset, rows, 2 * columns if tensor.is_complex() else columns)


def matrices_of_slice(shape: Sequence[int], start: int, stop: int, offset: int) -> list[Matrix]:
    """Return the matrices of elements [start, stop) of a contiguous tensor, stored at `offset` of a flat buffer.

    ZeRO cuts tensors at arbitrary elements. The incomplete rows at both ends become vectors.
    """
    if start >= stop:
        return []
    _, columns = _rows_and_columns(tuple(shape))
    first = min(stop, -(-start // columns) * columns)
    last = max(first, stop // columns * columns)
    matrices = [
        Matrix(offset, 1, first - start),
        Matrix(offset + first - start, (last - first) // columns, columns),
        Matrix(offset + last - start, 1, stop - last),
    ]
    return [matrix for matrix in matrices if matrix.numel]


def memory_order(tensor: Tensor) -> list[int]:
    """Return the dimensions from outermost to innermost in memory, or in their own order if there are gaps."""
    dims = list(range(tensor.dim()))
    if tensor.is_contiguous():
        return dims
    order = sorted(dims, key=tensor.stride, reverse=True)
    return order if tensor.permute(order).is_contiguous() else dims


def bands_of(matrix: Matrix) -> Iterator[Matrix]:
    """Cut a matrix into the smallest contiguous parts that consist of whole tiles."""
    if not matrix.quantized:
        for start in range(0, matrix.numel, UNQUANTIZED_TILE):
            yield Matrix(matrix.offset + start, 1, min(UNQUANTIZED_TILE, matrix.numel - start))
        return
    for row in range(0, matrix.rows, TILE):
        yield Matrix(matrix.offset + row * matrix.columns, min(TILE, matrix.rows - row), matrix.columns)


def tiles_of(matrix: Matrix) -> Iterator[Tile]:
    """Cut a matrix into tiles. Cutting its bands one by one gives the same tiles."""
    for band in bands_of(matrix):
        if band.quantized:
            for column in range(0, band.columns, TILE):
                yield Tile(band.offset + column, band.rows, min(TILE, band.columns - column), band.columns, True)
        else:
            for part in bands_of(band):
                yield Tile(part.offset, 1, part.columns, part.columns, False)


@lru_cache(maxsize=4096)
def _rows_and_columns(shape: tuple[int, ...]) -> tuple[int, int]:
    """Split the dimensions into rows and columns where the tiles need the fewest scales per element."""
    numel = math.prod(shape)
    if len(shape) < 2 or numel == 0:
        return 1, numel
    candidates = [math.prod(shape[:split]) for split in range(1, len(shape))]
    rows = min(candidates, key=lambda rows: 1 / min(rows, TILE) + 1 / min(numel // rows, TILE))
    return rows, numel // rows
