"""The all-gather of weights. Its result is bit-identical to a plain one's, but only changes cross the network.

    1. each rank copies the shards that it represents from its cache into the output
    2. owners and counterparts swap checksums of the shard and of the copy
    3. where they differ, the owner sends the difference from what it sent last, losslessly coded
    4. the ranks of a host pass their own and their represented shards to each other

Only the content decides, because writes to `.data` bypass version counters and hooks. An owner that does not have its
counterpart's copy sends the raw shard. The cache is therefore no state on which ranks must agree: any rank may lack or
drop any part of it at any time, and that costs only bandwidth. What is not cached counts as zero.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.algorithms.gradient_allreduce.batching import batched
from decent_opt.algorithms.gradient_allreduce.meter import Meter
from decent_opt.algorithms.sharded.group import ShardGroup
from decent_opt.algorithms.sharded.memory import MemoryPool
from decent_opt.communication.transport import global_rank, send_and_receive
from decent_opt.compression import lossless
from decent_opt.errors import PeerLost

CHUNK_BYTES = 2**25  # of one rank's shard. The staging memory is about one chunk per host.

Segments = Sequence[tuple[Hashable, int]]
"""The consecutive parts of a shard: a key for the cache, which need not agree between ranks, and a length."""


class _Piece(NamedTuple):
    key: Hashable
    start: int
    numel: int
    dtype: torch.dtype


class CachedAllGather:
    """The all-gather over one group, and its cache. All work is ordered on the current stream.

    Attributes:
        sent_bytes: The size of all messages that this rank has sent.
    """

    def __init__(self, group: ShardGroup, memory: MemoryPool, meter: Meter) -> None:
        self._group = group
        self._memory = memory
        self._meter = meter
        self._cache: dict[tuple[_Piece, int], Tensor] = {}
        self.sent_bytes = 0

    @torch.no_grad()
    def gather_(self, output: Tensor, segments: Segments, has_previous: bool = False) -> None:
        """Fill a flat buffer, which contains this rank's shard in its place, with all other shards. Collective.

        Args:
            has_previous: Whether the buffer holds the other ranks' previous shards, which then need no cache. Pass
                this rank's previous shard to `remember` before it changes.
        """
        group = self._group
        group.use_device(output.device)
        shards = output.view(group.size, output.numel() // group.size)
        for pieces, chunk in _chunks(shards, segments):
            if not has_previous:
                for owner in group.represented:
                    self._load(pieces, owner, chunk[owner])
            changed = self._update_(chunk, pieces)
            if not has_previous:
                for owner in changed:
                    self._store(pieces, owner, chunk[owner])
        self._gather_inside_host_(shards)
        self._meter.costs.other_plain_bytes += shards[1:].nbytes // len(group.local_ranks)

    @torch.no_grad()
    def remember(self, shard: Tensor, segments: Segments) -> None:
        """Keep this rank's shard as the base of its next difference."""
        for pieces, chunk in _chunks(shard, segments):
            self._store(pieces, self._group.rank, chunk)

    def clear(self) -> None:
        """Drop the cache. This is not collective."""
        self._cache.clear()

    def _update_(self, shards: Tensor, pieces: list[_Piece]) -> list[int]:
        """Bring the represented shards up to date, and return the owners of all shards that were sent or received."""
        group = self._group
        own = shards[group.rank]

        # 2.
        owners = [group.rank, *group.represented]
        on_device = torch.stack([lossless.checksum(shards[owner]) for owner in owners])
        checksums = dict(zip(owners, on_device.tolist(), strict=True))
        theirs = group.exchange_checksums(own.nbytes, checksums)
        senders = [owner for owner in group.represented if theirs[owner][0] != checksums[owner]]
        stale = {peer: theirs[peer][1] for peer in group.counterparts if theirs[peer][1] != checksums[group.rank]}
        if not (senders or stale):
            return []

        # 3.
        messages = self._encode(own, pieces, stale) if stale else {}
        self.sent_bytes += sum(map(len, messages.values()))
        sizes = group.exchange_sizes({peer: len(message) for peer, message in messages.items()}, senders)
        received = {owner: own.new_empty(size, dtype=torch.uint8) for owner, size in sizes.items()}
        with self._meter.blocking():
            self._meter.send_and_receive(group.weights, messages, received)
        for owner, message in received.items():
            self._decode_(message, shards[owner], owner)
        return [*senders, group.rank] if stale else senders

    def _encode(self, own: Tensor, pieces: list[_Piece], stale: dict[int, int]) -> dict[int, Tensor]:
        """Return a message for each counterpart, given the checksum of its outdated copy."""
        with self._meter.encoding():
            previous = torch.empty_like(own)
            self._load(pieces, self._group.rank, previous)
            base = int(lossless.checksum(previous))
            messages = {copy: lossless.encode(own, previous if copy == base else None) for copy in set(stale.values())}
        return {peer: messages[copy] for peer, copy in stale.items()}

    def _decode_(self, message: Tensor, shard: Tensor, owner: int) -> None:
        try:
            with self._meter.decoding():
                lossless.decode_(message, shard)
        except lossless.DamagedMessage as error:
            sender = global_rank(self._group.weights, owner)
            raise PeerLost(f"The weights from rank {sender} arrived damaged. {error}", rank=owner, round=-1) from error

    def _gather_inside_host_(self, shards: Tensor) -> None:
        group = self._group
        for host in range(len(group.hosts)):
            for turn in group.turns(host):
                sends = dict.fromkeys(group.local_peers, shards[turn[group.rank]]) if group.rank in turn else {}
                receives = {peer: shards[owner] for peer, owner in turn.items() if peer != group.rank}
                send_and_receive(group.weights, sends, receives)

    def _load(self, pieces: list[_Piece], owner: int, shard: Tensor) -> None:
        for piece, values in zip(pieces, shard.split([piece.numel for piece in pieces]), strict=True):
            if (cached := self._cache.get((piece, owner))) is None:
                values.zero_()
            else:
                values.copy_(cached, non_blocking=True)

    def _store(self, pieces: list[_Piece], owner: int, shard: Tensor) -> None:
        for piece, values in zip(pieces, shard.split([piece.numel for piece in pieces]), strict=True):
            cached = self._cache.get((piece, owner))
            if cached is None:
                cached = self._memory.allocate(piece.numel, piece.dtype, shard.device)
            if cached is not None:
                self._cache[piece, owner] = cached.copy_(values, non_blocking=True)


def _chunks(shards: Tensor, segments: Segments) -> Iterator[tuple[list[_Piece], Tensor]]:
    """Cut the last dimension into chunks. A segment has the same pieces whatever other segments accompany it."""
    limit = CHUNK_BYTES // shards.itemsize
    pieces = (
        _Piece(key, start, min(limit, numel - start), shards.dtype)
        for key, numel in segments
        for start in range(0, numel, limit)
    )
    batches = list(batched(pieces, lambda piece: piece.numel, limit))
    sizes = [sum(piece.numel for piece in batch) for batch in batches]
    return zip(batches, shards.split(sizes, dim=-1), strict=True)
