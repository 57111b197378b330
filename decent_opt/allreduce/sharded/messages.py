"""How the reduce-scatter cuts one owner's row into batches, and the message of a batch.

A message has the batch's matrices in the format of `compression/hadamard.py`. Then follow, in bfloat16, the vectors and
the matrices that are too small to gain from quantization. A lossless message has all values in the gradients' dtype.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient
from decent_opt.collectives.turns import WHOLE, Turn
from decent_opt.compression import hadamard
from decent_opt.compression.base import wide
from decent_opt.compression.hadamard_reference import encoded_bytes
from decent_opt.compression.tiles import TILE, Matrix, Tile, matrices_of_slice, tiles_of

PIECE_ELEMENTS = 2**23
# A batch takes a few launches, and staging memory of about 10 bytes per element, or 30 if it is lossless.
QUANTIZED_PIECES = 4


class GradientPiece(NamedTuple):
    """A matrix in a gradient's shard, whose offset counts from the start of the shard, and its place in the row."""

    gradient: Gradient
    matrix: Matrix
    start: int

    @property
    def stop(self) -> int:
        """Where it ends in the row."""
        return self.start + self.matrix.numel


class Batch:
    """Consecutive pieces of an owner's row that travel in one message. Its values are those of `span`, with any gaps.

    Args:
        bits: The bits per element of a matrix, or None for a lossless message.
        dtype: That of the gradients.
        turn: The slice of each piece that the message has. The others count as gaps.
    """

    def __init__(
        self, owner: int, pieces: Sequence[GradientPiece], bits: int | None, dtype: torch.dtype, turn: Turn = WHOLE
    ) -> None:
        self.owner = owner
        self.turn = turn
        self.pieces = pieces
        self.keys = frozenset(piece.gradient.key for piece in pieces)
        start = pieces[0].start
        self.span = slice(start, pieces[-1].stop)
        self.numel = pieces[-1].stop - start
        self._sum_dtype = wide(dtype)

        matrices = [turn.slice_of(matrix) for _, matrix in self.places()]
        self._has_gaps = self.numel > sum(matrix.numel for matrix in matrices)
        self._rest_dtype = dtype if bits is None else torch.bfloat16
        tiles: list[Tile] = []
        rest = []
        for piece, matrix in zip(pieces, matrices, strict=True):
            if _is_quantized(matrix, bits) or (piece.gradient.is_exact and dtype != self._rest_dtype):
                tiles += tiles_of(matrix)  # Those of a vector are not quantized.
            else:
                rest.append(matrix)
        self._layout = hadamard.MessageLayout(tiles, bits or max(hadamard.BITS), self._sum_dtype)
        self._rest = _joined(rest)
        self._rest_sizes = [span.stop - span.start for span in self._rest]
        self.nbytes = self._layout.nbytes + sum(self._rest_sizes) * self._rest_dtype.itemsize

    def places(self) -> Iterator[tuple[Hashable, Matrix]]:
        """Yield each piece's key, which is the same in every layout, and its matrix in the values."""
        for gradient, matrix, start in self.pieces:
            yield (gradient.key, self.owner, matrix), matrix._replace(offset=start - self.span.start)

    def encode(self, values: Tensor, message: Tensor, sender: int) -> None:
        """Write the message of the values."""
        if self._layout.tiles:
            is_slow = values.is_cpu and values.dtype == torch.float16  # The C kernels lack this type.
            hadamard.encode(values.float() if is_slow else values, self._layout, message, sender)
        if self._rest:
            torch._foreach_copy_(self._rest_of(message), [values[span] for span in self._rest])

    def decode(self, message: Tensor) -> Tensor:
        """Return the values of a message, in at least float32. Gaps are zero."""
        values = (message.new_zeros if self._has_gaps else message.new_empty)(self.numel, dtype=self._sum_dtype)
        hadamard.decode_mean(message[None], self._layout, values)
        if self._rest:
            torch._foreach_copy_([values[span] for span in self._rest], self._rest_of(message))
        return values

    def _rest_of(self, message: Tensor) -> list[Tensor]:
        return list(message[self._layout.nbytes :].view(self._rest_dtype).split_with_sizes(self._rest_sizes))


def batch_elements(bits: int | None) -> int:
    """Return the most elements in a batch."""
    return PIECE_ELEMENTS * (1 if bits is None else QUANTIZED_PIECES)


def batches_of(layout: BufferLayout, owner: int, bits: int | None, turn: Turn = WHOLE) -> list[Batch]:
    """Cut an owner's row into batches. A gradient has the same pieces in every layout."""
    limit = batch_elements(bits)
    groups: list[list[GradientPiece]] = []
    for gradient, offset in zip(layout.gradients, layout.offsets(owner), strict=True):
        first = sum(gradient.sizes[:owner])
        shape = (sum(gradient.sizes),) if gradient.is_exact else gradient.shape
        for matrix in matrices_of_slice(shape, first, first + gradient.sizes[owner], 0):
            for part in _bounded(matrix):
                piece = GradientPiece(gradient, part, offset + part.offset)
                if not groups or piece.stop - groups[-1][0].start > limit:
                    groups.append([])
                groups[-1].append(piece)
    return [Batch(owner, pieces, bits, layout.dtype, turn) for pieces in groups]


def _bounded(matrix: Matrix) -> Iterator[Matrix]:
    """Cut a matrix into pieces, between its tiles if possible."""
    rows = PIECE_ELEMENTS // matrix.columns
    if rows == 0:
        for start in range(0, matrix.numel, PIECE_ELEMENTS):
            yield Matrix(matrix.offset + start, 1, min(PIECE_ELEMENTS, matrix.numel - start))
        return
    rows = rows // TILE * TILE or rows
    for row in range(0, matrix.rows, rows):
        yield Matrix(matrix.offset + row * matrix.columns, min(rows, matrix.rows - row), matrix.columns)


def _joined(matrices: Sequence[Matrix]) -> list[slice]:
    """Return the spans of these matrices, with neighbors joined."""
    spans: list[slice] = []
    for matrix in matrices:
        start = spans.pop().start if spans and spans[-1].stop == matrix.offset else matrix.offset
        spans.append(slice(start, matrix.offset + matrix.numel))
    return spans


def _is_quantized(matrix: Matrix, bits: int | None) -> bool:
    rows = min(matrix.rows, TILE)
    columns = min(matrix.columns, TILE)
    return bits is not None and matrix.quantized and encoded_bytes(rows, columns, bits) < 2 * rows * columns
