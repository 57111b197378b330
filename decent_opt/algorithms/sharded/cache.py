"""The cached weights: this rank's shard as it was last sent, and its copies of the shards that it represents."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.algorithms.gradient_allreduce.batching import batched
from decent_opt.algorithms.sharded.memory import MemoryPool
from decent_opt.compression import lossless

CHUNK_BYTES = 2**25  # of one rank's shard. The staging memory is about one chunk per host.

Segments = Sequence[tuple[Hashable, int]]
"""The consecutive parts of a shard: a key for the cache, which need not agree between ranks, and a length."""


class Piece(NamedTuple):
    """A part of a segment that fits a chunk."""

    key: Hashable
    start: int
    numel: int
    dtype: torch.dtype


class WeightCache:
    """Pieces by their owner. What is not cached counts as zero. Copies do not block the host.

    Attributes:
        checksums: Those of this rank's own cached pieces, on the device.
    """

    def __init__(self, memory: MemoryPool, rank: int) -> None:
        self._memory = memory
        self._rank = rank
        self._buffers: dict[tuple[Piece, int], Tensor] = {}
        self._stream: Any = None
        self.checksums: dict[Piece, Tensor] = {}

    def use_current_stream(self, device: torch.device) -> None:
        """Order the current stream after the one that was used last. Frameworks gather on several."""
        if device.type != "cpu":
            stream = torch.get_device_module(device).current_stream(device)
            if self._stream is not None and self._stream != stream:
                stream.wait_stream(self._stream)
            self._stream = stream

    def has(self, pieces: Sequence[Piece], owners: Sequence[int]) -> bool:
        """Return whether all these pieces are cached for all these owners."""
        return all((piece, owner) in self._buffers for piece in pieces for owner in owners)

    def load(self, pieces: Sequence[Piece], owner: int, shard: Tensor) -> Tensor:
        """Copy consecutive pieces into `shard`, and return it."""
        for piece, values in split(shard, pieces):
            if (cached := self._buffers.get((piece, owner))) is None:
                values.zero_()
            else:
                values.copy_(cached, non_blocking=True)
        return shard

    def store(self, pieces: Sequence[Piece], owner: int, shard: Tensor) -> None:
        """Keep consecutive pieces, as far as the budget allows."""
        for piece, values in split(shard, pieces):
            cached = self._buffers.get((piece, owner))
            if cached is None:
                cached = self._memory.allocate(piece.numel, piece.dtype, shard.device)
            if cached is not None:
                self._buffers[piece, owner] = cached.copy_(values, non_blocking=True)
                if owner == self._rank:
                    self.checksums[piece] = lossless.checksum(values)

    def clear(self) -> None:
        """Drop everything. This is not collective."""
        if self._stream is not None:
            self._stream.synchronize()  # It may still use buffers that were allocated on another stream.
        self._buffers.clear()
        self.checksums.clear()


def pieces_of(segments: Segments, dtype: torch.dtype) -> list[Piece]:
    """Cut segments into pieces. A segment has the same pieces whatever other segments accompany it."""
    limit = CHUNK_BYTES // dtype.itemsize
    starts = ((key, numel, start) for key, numel in segments for start in range(0, numel, limit))
    return [Piece(key, start, min(limit, numel - start), dtype) for key, numel, start in starts]


def chunks(shards: Tensor, pieces: Sequence[Piece]) -> Iterator[tuple[list[Piece], Tensor]]:
    """Cut the last dimension into chunks of whole pieces."""
    batches = list(batched(pieces, lambda piece: piece.numel, CHUNK_BYTES // shards.itemsize))
    sizes = [sum(piece.numel for piece in batch) for batch in batches]
    return zip(batches, shards.split(sizes, dim=-1), strict=True)


def split(shards: Tensor, pieces: Sequence[Piece]) -> Iterator[tuple[Piece, Tensor]]:
    """Cut the last dimension into pieces."""
    return zip(pieces, shards.split([piece.numel for piece in pieces], dim=-1), strict=True)
