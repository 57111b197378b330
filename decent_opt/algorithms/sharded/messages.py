"""How the reduce-scatter cuts one owner's gradient shards into batches, and the message of a batch.

A message has the batch's matrices in the format of `compression/hadamard.py`. Then follow, in bfloat16, the vectors and
the matrices that are too small to gain from quantization. A lossless message has all values in the gradients' dtype.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.algorithms.gradient_allreduce.batching import batched
from decent_opt.compression import hadamard
from decent_opt.compression.base import wide
from decent_opt.compression.hadamard_reference import encoded_bytes
from decent_opt.compression.tiles import TILE, Matrix, matrices_of_slice, tiles_of

BATCH_ELEMENTS = 2**23  # per owner. The staging memory is about two batches per rank of the host.


class Piece(NamedTuple):
    """A matrix in the shard of the gradient with this index. Its offset counts from the start of the shard."""

    gradient: int
    matrix: Matrix

    def of(self, shard: Tensor) -> Tensor:
        """Return this piece's values."""
        return shard.narrow(0, self.matrix.offset, self.matrix.numel)


class Batch:
    """Pieces that are packed into one flat buffer, summed, and sent in one message.

    Args:
        bits: The bits per element of a matrix, or None for a lossless message.
        dtype: That of the gradients. Sums are at least float32.
    """

    def __init__(self, pieces: Sequence[Piece], bits: int | None, dtype: torch.dtype) -> None:
        self._quantized = [piece for piece in pieces if _is_quantized(piece.matrix, bits)]
        self.pieces = self._quantized + [piece for piece in pieces if not _is_quantized(piece.matrix, bits)]
        self.sizes = [piece.matrix.numel for piece in self.pieces]
        self.numel = sum(self.sizes)
        self.sum_dtype = wide(dtype)
        self._bits = bits or max(hadamard.BITS)
        self._rest = sum(piece.matrix.numel for piece in self._quantized)  # where the other pieces start
        self._rest_dtype = dtype if bits is None else torch.bfloat16

    @property
    def nbytes(self) -> int:
        """The size of the message."""
        return self._layout.nbytes + (self.numel - self._rest) * self._rest_dtype.itemsize

    def encode(self, values: Tensor, message: Tensor, sender: int) -> None:
        """Write the message of the packed values."""
        hadamard.encode(values, self._layout, message[: self._layout.nbytes], sender)
        message[self._layout.nbytes :].view(self._rest_dtype).copy_(values[self._rest :])

    def decode(self, message: Tensor) -> Tensor:
        """Return the packed values of a message."""
        values = message.new_empty(self.numel, dtype=self.sum_dtype)
        hadamard.decode_mean(message[None, : self._layout.nbytes], self._layout, values)
        values[self._rest :] = message[self._layout.nbytes :].view(self._rest_dtype)
        return values

    @cached_property
    def _layout(self) -> hadamard.MessageLayout:
        offsets = accumulate(self.sizes, initial=0)
        packed = (piece.matrix._replace(offset=offset) for piece, offset in zip(self._quantized, offsets, strict=False))
        tiles = [tile for matrix in packed for tile in tiles_of(matrix)]
        return hadamard.MessageLayout(tiles, self._bits, self.sum_dtype)


@lru_cache(maxsize=1024)
def plan(
    gradients: tuple[tuple[tuple[int, ...], tuple[int, ...]], ...], bits: int | None, dtype: torch.dtype
) -> list[list[Batch]]:
    """Return the rounds of a reduce-scatter, each with one batch per owner.

    Args:
        gradients: The shape of each gradient, and the number of its elements on each rank.
    """
    pieces: list[list[Piece]] = [[] for _ in gradients[0][1]]
    for index, (shape, sizes) in enumerate(gradients):
        for owner, stop in enumerate(accumulate(sizes)):
            for matrix in matrices_of_slice(shape, stop - sizes[owner], stop, 0):
                pieces[owner] += [Piece(index, part) for part in _bounded(matrix)]
    batches = [list(batched(own, lambda piece: piece.matrix.numel, BATCH_ELEMENTS)) for own in pieces]
    rounds = range(max(map(len, batches)))
    return [[Batch(own[round] if round < len(own) else [], bits, dtype) for own in batches] for round in rounds]


def _bounded(matrix: Matrix) -> Iterator[Matrix]:
    """Cut a matrix into parts that fit a batch, between its tiles if possible."""
    rows = BATCH_ELEMENTS // matrix.columns
    if rows == 0:
        for start in range(0, matrix.numel, BATCH_ELEMENTS):
            yield Matrix(matrix.offset + start, 1, min(BATCH_ELEMENTS, matrix.numel - start))
        return
    rows = rows // TILE * TILE or rows
    for row in range(0, matrix.rows, rows):
        yield Matrix(matrix.offset + row * matrix.columns, min(rows, matrix.rows - row), matrix.columns)


def _is_quantized(matrix: Matrix, bits: int | None) -> bool:
    rows = min(matrix.rows, TILE)
    columns = min(matrix.columns, TILE)
    return bits is not None and matrix.quantized and encoded_bytes(rows, columns, bits) < 2 * rows * columns
