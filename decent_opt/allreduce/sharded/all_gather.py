"""The all-gather of weights. Its result is bit-identical to a plain one's, but only changes cross the network.

    1. each rank copies the shards that it represents from its cache into the output
    2. owners and counterparts swap checksums of the shard and of the copy
    3. where they differ, the owner sends the difference from what it sent last, losslessly coded
    4. the ranks of a host all-gather their own and their represented shards

Only the content decides, because writes to `.data` bypass version counters and hooks. An owner that does not have its
counterpart's copy sends the raw shard. The cache is therefore no state on which ranks must agree: any rank may lack or
drop any part of it at any time, and that costs only bandwidth. What is not cached counts as zero.

Step 2 makes an all-gather *strict*: it is always right, but waits for the device and for the other hosts.
`fast_path.py` takes that step once for all all-gathers of a pass.

On a GPU, the cache's copies have a side stream, on which they overlap with the network and with step 4.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import lru_cache, partial
from itertools import batched
from typing import Any

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.cache import Piece, Pieces, Segments, WeightCache, chunks_of, pieces_of, split
from decent_opt.allreduce.sharded.differences import Reader, to_integers
from decent_opt.allreduce.sharded.fast_path import FastPath, Sources
from decent_opt.allreduce.sharded.group import Operation, ShardGroup
from decent_opt.allreduce.sharded.host import stages
from decent_opt.allreduce.sharded.planned_updates import PlannedUpdates
from decent_opt.collectives.memory import MemoryPool
from decent_opt.collectives.meter import Meter
from decent_opt.communication.side_stream import SideWork
from decent_opt.communication.transport import global_rank
from decent_opt.compression import lossless
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.monitoring.progress import Progress

_COPIES = "copies of cached weights"
_CHUNKS_PER_COPY = 2  # to the cache. More would save launches, but overlap less with the network.


class CachedAllGather:
    """The all-gather over one group, and its cache. The current stream waits for all work of a call."""

    def __init__(self, group: ShardGroup, memory: MemoryPool, meter: Meter) -> None:
        self._group = group
        self._meter = meter
        self._cache = WeightCache(memory, group.rank)
        self._planned = PlannedUpdates(group, self._cache, meter)
        self._strict_bytes = 0
        self._live: dict[Piece, Tensor] = {}  # this rank's pieces, during a refresh
        self._pieces_of = lru_cache(maxsize=4096)(pieces_of)
        self._chunks_of = lru_cache(maxsize=4096)(chunks_of)
        self.fast_path = FastPath(group, self._cache, self._planned)
        self.progress: Progress | None = None  # during the pass that fills the cache

    @property
    def sent_bytes(self) -> int:
        """The size of all messages that this rank has sent."""
        return self._strict_bytes + self._planned.sent_bytes

    @torch.no_grad()
    def gather_(
        self, output: Tensor, segments: Segments, sources: Sources | None = None, shard: Tensor | None = None
    ) -> None:
        """Fill a flat buffer, which contains this rank's shard in its place, with all other shards. Collective.

        Args:
            sources: Where the fast path can read the segments ahead of time. Without them, the all-gather is strict.
            shard: This rank's flat shard, if the buffer may lack it.
        """
        group = self._group
        device = output.device
        shards = self._begin(output)
        pieces = self._pieces_of(tuple(segments), output.dtype)
        follows_plan = self.fast_path.prepare(pieces, sources or {}, device)
        changes = list(map(self._planned.plan.get, pieces))
        is_planned = follows_plan and None not in changes  # on all ranks alike
        needs_update = not is_planned or any(changes)
        is_native = group.has_host_connections and group.host_weights.is_native(device, group.host)
        if shard is not None and (needs_update or not is_native):  # Otherwise step 4 reads it where it is.
            shards[group.rank].copy_(shard)
            shard = None

        # 1.
        by_stage = stages((group.host, *group.other_hosts), output)
        loads = [SideWork(_COPIES, device, partial(self._load, shards, pieces, hosts)) for hosts in by_stage]
        # 2. and 3.
        stores: list[SideWork] = []
        stored: set[Piece] = set()
        if needs_update:
            stores, stored = self._update_and_store_(shards, pieces, is_planned, loads[-1].wait)
        # 4.
        for hosts, load in zip(by_stage, loads, strict=True):
            load.wait()
            self._gather_inside_host_(output, hosts, shard if group.host in hosts else None)

        if not needs_update:
            self._planned.note_used([shards])
        elif is_planned:  # One launch serves both the verification and the cache.
            own = zip(pieces, self._planned.note_used(rows for _, rows in split(shards, pieces)), strict=True)
            self._cache.note_checksums(pair for pair in own if pair[0] in stored)
        else:
            self._note_checksums({piece: own for piece, own in split(shards[group.rank], pieces) if piece in stored})
        for store in stores:
            store.wait()
        if follows_plan:
            self.fast_path.watch(pieces)

    @torch.no_grad()
    def remember(self, key: Hashable, buffer: Tensor) -> None:
        """Keep this rank's shard of a flat buffer as the base of its difference in `refresh_`."""
        self.preload(key, self._group.rank, self._rows(buffer)[self._group.rank])

    def preload(self, key: Hashable, owner: int, shard: Tensor) -> None:
        """Cache a segment before its first all-gather. Its owner and counterparts must preload the same or nothing."""
        self._cache.use_current_stream(shard.device)
        pieces = self._pieces_of(((key, len(shard)),), shard.dtype)
        self._cache.store(pieces, owner, shard)
        if owner == self._group.rank:
            self._note_checksums(dict(split(shard, pieces)))

    def refresh_(self, buffers: Mapping[Any, Tensor]) -> None:
        """Like `gather_`, for flat buffers that hold the other ranks' previous shards, which then need no cache."""
        self.begin_refresh(buffers)
        for key, buffer in buffers.items():
            self.refresh_one_(key, buffer)
        if not self.end_refresh():
            raise Disagreement("The hosts have different weights after an all-gather, so a message arrived damaged.")

    @torch.no_grad()
    def begin_refresh(self, buffers: Mapping[Any, Tensor]) -> None:
        """Plan the refresh of these buffers, given by key in the expected order. Collective."""
        group = self._group
        planned = self._planned
        parts: dict[Piece, Tensor] = {}
        for key, buffer in buffers.items():
            self._cache.use_current_stream(buffer.device)
            parts.update(split(self._rows(buffer), self._pieces_in(key, buffer)))
        self._live = {piece: rows[group.rank] for piece, rows in parts.items()}
        measured: dict[Piece, int] = {}
        checksums: list[int] = []
        if parts:
            live = planned.checksums(parts.values())
            zero = live.new_zeros(())
            cached = [self._cache.checksums.get(piece, zero) for piece in parts]
            measured, checksums = planned.differences.measure(parts, self._read_live, live.device, [*cached, live])

        # A host's ranks own or represent each shard once, so their sums describe its weights now and before the step.
        numbers = iter(checksums[len(parts) :])
        sizes = {}
        terms = []
        for piece, previous in zip(parts, checksums, strict=False):
            now = {owner: next(numbers) for owner in sorted(group.owners)}
            sizes[piece] = measured[piece] if now[group.rank] != previous else 0
            terms += [_combined(now), _combined(now | {group.rank: previous})]
        group.sum_by_host(Operation.CHECK, [], len(sizes))  # Tables of different lengths would abort the process.
        are_equal = planned.agree(sizes, terms)
        for piece, is_current, has_one_base in zip(sizes, are_equal[::2], are_equal[1::2], strict=True):
            if is_current:
                planned.mark_sent([piece])
            elif not has_one_base:
                planned.exclude(piece)

    @torch.no_grad()
    def refresh_one_(self, key: Hashable, buffer: Tensor) -> None:
        """Refresh one of the buffers of `begin_refresh`. The host waits only for unplanned pieces. Collective."""
        shards = self._begin(buffer)
        for pieces, span in self._chunks_of(self._pieces_in(key, buffer)):
            is_planned = all(piece in self._planned.plan for piece in pieces)
            self._update_(shards[:, span], pieces, is_planned, lambda: None, self._read_live)
            if is_planned:
                self._planned.note_used([shards[:, span]])
        self._gather_inside_host_(buffer, range(len(self._group.hosts)))

    def end_refresh(self) -> bool:
        """Return whether all hosts have the same weights in the buffers that were refreshed. Collective."""
        if self._live:
            self._cache.use_current_stream(next(iter(self._live.values())).device)
        self._live = {}
        self._planned.reset()
        return self._planned.verify()

    def clear(self) -> None:
        """Drop the cache. This is not collective."""
        self._cache.clear()
        self._planned.clear()
        self._pieces_of.cache_clear()
        self._chunks_of.cache_clear()
        self.fast_path.clear()

    def _begin(self, output: Tensor) -> Tensor:
        """Return the buffer with a row per rank."""
        group = self._group
        group.use_device(output.device)
        self._cache.use_current_stream(output.device)
        self._meter.costs.has_weights = True
        self._meter.costs.other_plain_bytes += (output.nbytes - output.nbytes // group.size) // len(group.local_ranks)
        return self._rows(output)

    def _rows(self, buffer: Tensor) -> Tensor:
        return buffer.view(self._group.size, buffer.numel() // self._group.size)

    def _pieces_in(self, key: Hashable, buffer: Tensor) -> Pieces:
        return self._pieces_of(((key, buffer.numel() // self._group.size),), buffer.dtype)

    def _read_live(self, pieces: Pieces) -> list[Tensor]:
        return [self._live[piece] for piece in pieces]

    def _note_checksums(self, stored: Mapping[Piece, Tensor]) -> None:
        if stored:
            self._cache.note_checksums(zip(stored, lossless.checksums(list(stored.values())), strict=True))

    def _load(self, shards: Tensor, pieces: Pieces, hosts: Sequence[int]) -> None:
        group = self._group
        owners = tuple(owner for host in hosts if host != group.host for owner in group.represented_on[host])
        self._cache.load_rows(pieces, owners, shards)

    def _update_and_store_(
        self, shards: Tensor, all_pieces: Pieces, is_planned: bool, wait_for_loads: Callable[[], None]
    ) -> tuple[list[SideWork], set[Piece]]:
        """Update the shards chunk by chunk. Return the copies to the cache, and this rank's own pieces among them."""
        cache = self._cache
        stores = []
        stored: set[Piece] = set()

        def store(pieces: Pieces, owners: list[int], rows: Tensor) -> None:
            if owners:
                stores.append(SideWork(_COPIES, shards.device, partial(self._store, rows, pieces, owners)))
            if self._group.rank in owners:
                stored.update(pieces)

        cached = [owner for owner in self._group.owners if cache.has(all_pieces, owner)]
        for batch in batched(self._chunks_of(all_pieces), _CHUNKS_PER_COPY):
            changed: set[int] = set()
            for pieces, span in batch:
                changed.update(self._update_(shards[:, span], pieces, is_planned, wait_for_loads, self.fast_path.read))
            self.fast_path.has_sent |= bool(changed)
            together = tuple(piece for pieces, _ in batch for piece in pieces)
            rows = shards[:, batch[0][1].start : batch[-1][1].stop]
            store(together, [owner for owner in cached if owner in changed], rows)
        # At once, so that a shard's pieces become neighbors in memory.
        store(all_pieces, [owner for owner in self._group.owners if owner not in cached], shards)
        return stores, stored

    def _store(self, shards: Tensor, pieces: Pieces, owners: Sequence[int]) -> None:
        for owner in owners:
            self._cache.store(pieces, owner, shards[owner])

    def _update_(
        self, shards: Tensor, pieces: Pieces, is_planned: bool, wait_for_loads: Callable[[], None], read: Reader
    ) -> list[int]:
        """Bring the represented shards up to date, and return the owners of all shards that were sent or received."""
        if is_planned:
            self._planned.exchange(shards[self._group.rank], pieces, read)
            wait_for_loads()
            changed = self._planned.apply_(shards, pieces)
        else:
            wait_for_loads()
            changed = self._update_strictly_(shards, pieces)
        self._planned.mark_sent(pieces)
        return changed

    def _update_strictly_(self, shards: Tensor, pieces: Pieces) -> list[int]:
        group = self._group
        own = shards[group.rank]

        # 2.
        values = to_integers([self._planned.checksums([shards])])
        checksums = dict(zip(sorted(group.owners), values, strict=True))
        theirs = group.exchange_checksums(own.nbytes, checksums)
        senders = [owner for owner in group.represented if theirs[owner][0] != checksums[owner]]
        stale = {peer: theirs[peer][1] for peer in group.counterparts if theirs[peer][1] != checksums[group.rank]}
        if not (senders or stale):
            return []

        # 3.
        messages = self._encode(own, pieces, stale) if stale else {}
        self._strict_bytes += sum(map(len, messages.values()))
        sizes = group.exchange_sizes({peer: len(message) for peer, message in messages.items()}, senders)
        received = {owner: own.new_empty(size, dtype=torch.uint8) for owner, size in sizes.items()}
        with self._meter.blocking():
            self._meter.send_and_receive(group.weights, messages, received)
        for owner, message in received.items():
            self._decode_(message, shards[owner], owner)
        if self.progress is not None:  # Decoding has waited for the device. The host's other ranks receive as much.
            self.progress.advance(sum(sizes.values()) * len(group.local_ranks))
        return [*senders, group.rank] if stale else senders

    def _encode(self, own: Tensor, pieces: Pieces, stale: dict[int, int]) -> dict[int, Tensor]:
        """Return a message for each counterpart, given the checksum of its outdated copy."""
        with self._meter.encoding():
            previous = self._cache.load(pieces, self._group.rank, torch.empty_like(own))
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

    def _gather_inside_host_(self, output: Tensor, hosts: Sequence[int], shard: Tensor | None = None) -> None:
        group = self._group
        if group.has_host_connections and (numel := output.numel()):
            bounds = range(0, numel + 1, numel // group.size)
            with self._meter.inside_host():
                group.host_weights.all_gather_(output, bounds, *hosts, first_row=shard)


def _combined(checksums: Mapping[int, int]) -> int:
    """Return an int64 for the checksums of some owners. The odd factors make it change if two swap their shards."""
    return (sum((2 * owner + 1) * checksum for owner, checksum in checksums.items()) + 2**63) % 2**64 - 2**63
