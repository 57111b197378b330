"""The cached weights: this rank's shard as it was last sent, and its copies of the shards that it represents."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.packed_copies import PackedCopies
from decent_opt.collectives.memory import MemoryPool, joined
from decent_opt.collectives.scratch import batched

CHUNK_BYTES = 2**25  # of one rank's shard. The staging memory is about one chunk per host.

Segments = Sequence[tuple[Hashable, int]]
"""The consecutive parts of a shard: a key for the cache, which need not agree between ranks, and a length."""


class Piece(NamedTuple):
    """A part of a segment that fits a chunk."""

    key: Hashable
    start: int
    numel: int
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        """The size of its values."""
        return self.numel * self.dtype.itemsize


Pieces = tuple[Piece, ...]


class _Runs(NamedTuple):
    """The cached parts of some consecutive pieces, their places among them, and whether none is missing."""

    spans: list[slice]
    buffers: list[Tensor]
    is_complete: bool


class WeightCache:
    """Pieces by their owner. What is not cached counts as zero. Copies do not block the host.

    Attributes:
        checksums: Those of this rank's own cached pieces, on the device.
    """

    def __init__(self, memory: MemoryPool, rank: int) -> None:
        self._memory = memory
        self._rank = rank
        self._buffers: dict[tuple[Piece, int], Tensor] = {}
        self._runs = lru_cache(maxsize=16384)(self._find_runs)
        self._packed = lru_cache(maxsize=4096)(self._find_packed)
        self._stream: Any = None
        self.checksums: dict[Piece, Tensor] = {}

    def use_current_stream(self, device: torch.device) -> None:
        """Order the current stream after the one that was used last. Frameworks gather on several."""
        if device.type != "cpu":
            stream = torch.get_device_module(device).current_stream(device)
            if self._stream is not None and self._stream != stream:
                stream.wait_stream(self._stream)
            self._stream = stream

    def has(self, pieces: Pieces, owner: int) -> bool:
        """Return whether all these pieces are cached for this owner."""
        return self._runs(pieces, owner).is_complete

    def load(self, pieces: Pieces, owner: int, shard: Tensor) -> Tensor:
        """Copy consecutive pieces into `shard`, and return it."""
        runs = self._runs(pieces, owner)
        if not runs.is_complete:
            shard.zero_()
        if runs.buffers:
            torch._foreach_copy_([shard[span] for span in runs.spans], runs.buffers, non_blocking=True)
        return shard

    def load_rows(self, pieces: Pieces, owners: tuple[int, ...], shards: Tensor) -> None:
        """Copy consecutive pieces into these owners' rows of `shards`."""
        if (copies := self._packed(pieces, owners)) is None:
            for owner in owners:
                self.load(pieces, owner, shards[owner])
            return
        packed = shards.new_empty(copies.numel)
        copies.upload(packed)
        targets = [shards[owner, span] for owner in owners for span in self._runs(pieces, owner).spans]
        torch._foreach_copy_(targets, copies.parts(packed))

    def store(self, pieces: Pieces, owner: int, shard: Tensor) -> None:
        """Keep consecutive pieces, as far as the budget allows. This rank's own then need `note_checksums`."""
        if not self.has(pieces, owner):
            self._allocate(pieces, owner, shard.device)
        runs = self._runs(pieces, owner)
        if runs.buffers:
            torch._foreach_copy_(runs.buffers, [shard[span] for span in runs.spans], non_blocking=True)

    def note_checksums(self, checksums: Iterable[tuple[Piece, Tensor]]) -> None:
        """Record the checksums of pieces that this rank has stored for itself."""
        self.checksums.update(pair for pair in checksums if (pair[0], self._rank) in self._buffers)

    def clear(self) -> None:
        """Drop everything. This is not collective."""
        if self._stream is not None:
            self._stream.synchronize()  # It may still use buffers that were allocated on another stream.
        self._buffers.clear()
        self._runs.cache_clear()
        self._packed.cache_clear()
        self.checksums.clear()

    def _allocate(self, pieces: Pieces, owner: int, device: torch.device) -> None:
        for piece in pieces:
            if (piece, owner) in self._buffers:
                continue
            if (buffer := self._memory.allocate(piece.numel, piece.dtype, device)) is not None:
                self._buffers[piece, owner] = buffer
                self._runs.cache_clear()
                self._packed.cache_clear()

    def _find_packed(self, pieces: Pieces, owners: tuple[int, ...]) -> PackedCopies | None:
        if not all(self.has(pieces, owner) for owner in owners):
            return None
        copies = PackedCopies([buffer for owner in owners for buffer in self._runs(pieces, owner).buffers])
        return copies if copies.saves_launches else None

    def _find_runs(self, pieces: Pieces, owner: int) -> _Runs:
        starts = accumulate((piece.numel for piece in pieces), initial=0)
        found = ((start, self._buffers.get((piece, owner))) for start, piece in zip(starts, pieces, strict=False))
        cached = {start: buffer for start, buffer in found if buffer is not None}
        runs = joined(list(cached), list(cached.values()))
        spans = [slice(start, start + buffer.numel()) for start, buffer in runs]
        return _Runs(spans, [buffer for _, buffer in runs], len(cached) == len(pieces))


def pieces_of(segments: Segments, dtype: torch.dtype) -> Pieces:
    """Cut segments into pieces. A segment has the same pieces whatever other segments accompany it."""
    limit = CHUNK_BYTES // dtype.itemsize
    starts = ((key, numel, start) for key, numel in segments for start in range(0, numel, limit))
    return tuple(Piece(key, start, min(limit, numel - start), dtype) for key, numel, start in starts)


def chunks_of(pieces: Pieces) -> list[tuple[Pieces, slice]]:
    """Group consecutive pieces into chunks, and return each with its place in the shard."""
    batches = list(batched(pieces, lambda piece: piece.nbytes, CHUNK_BYTES))
    bounds = accumulate((sum(piece.numel for piece in batch) for batch in batches), initial=0)
    return [(tuple(batch), slice(*ends)) for batch, ends in zip(batches, pairwise(bounds), strict=True)]


def split(shards: Tensor, pieces: Sequence[Piece]) -> Iterator[tuple[Piece, Tensor]]:
    """Cut the last dimension into pieces."""
    return zip(pieces, shards.split_with_sizes([piece.numel for piece in pieces], -1), strict=True)
