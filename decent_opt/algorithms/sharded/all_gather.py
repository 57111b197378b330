"""The all-gather of weights. Its result is bit-identical to a plain one's, but only changes cross the network.

    1. each rank copies the shards that it represents from its cache into the output
    2. owners and counterparts swap checksums of the shard and of the copy
    3. where they differ, the owner sends the difference from what it sent last, losslessly coded
    4. the ranks of a host pass their own and their represented shards to each other

Only the content decides, because writes to `.data` bypass version counters and hooks. An owner that does not have its
counterpart's copy sends the raw shard. The cache is therefore no state on which ranks must agree: any rank may lack or
drop any part of it at any time, and that costs only bandwidth. What is not cached counts as zero.

Step 2 makes an all-gather *strict*: it is always right, but waits for the device and for the other hosts.
`fast_path.py` takes that step once for all all-gathers of a pass.
"""

from __future__ import annotations

import torch
from torch import Tensor

from decent_opt.algorithms.gradient_allreduce.meter import Meter
from decent_opt.algorithms.sharded.cache import Piece, Segments, WeightCache, chunks, pieces_of, split
from decent_opt.algorithms.sharded.fast_path import FastPath, Sources
from decent_opt.algorithms.sharded.group import Operation, ShardGroup
from decent_opt.algorithms.sharded.memory import MemoryPool
from decent_opt.algorithms.sharded.planned_updates import PlannedUpdates, to_integers
from decent_opt.communication.transport import global_rank, send_and_receive
from decent_opt.compression import lossless
from decent_opt.errors import Disagreement, PeerLost

_STAGING_BYTES = 2**27  # of one exchange inside the host


class CachedAllGather:
    """The all-gather over one group, and its cache. All work is ordered on the current stream."""

    def __init__(self, group: ShardGroup, memory: MemoryPool, meter: Meter) -> None:
        self._group = group
        self._meter = meter
        self._cache = WeightCache(memory, group.rank)
        self._planned = PlannedUpdates(group, self._cache, meter)
        self._strict_bytes = 0
        self.fast_path = FastPath(group, self._cache, self._planned)

    @property
    def sent_bytes(self) -> int:
        """The size of all messages that this rank has sent."""
        return self._strict_bytes + self._planned.sent_bytes

    @torch.no_grad()
    def gather_(self, output: Tensor, segments: Segments, sources: Sources | None = None) -> None:
        """Fill a flat buffer, which contains this rank's shard in its place, with all other shards. Collective.

        Args:
            sources: Where the fast path can read the segments ahead of time. Without them, the all-gather is strict.
        """
        group = self._group
        shards = self._begin(output)
        all_pieces = pieces_of(segments, output.dtype)
        follows_plan = self.fast_path.prepare(all_pieces, sources or {}, output.device)
        for pieces, chunk in chunks(shards, all_pieces):
            for owner in group.represented:
                self._cache.load(pieces, owner, chunk[owner])
            changed = self._update_(chunk, pieces, follows_plan)
            self.fast_path.has_sent |= bool(changed)
            for owner in group.owners:
                if owner in changed or not self._cache.has(pieces, [owner]):
                    self._cache.store(pieces, owner, chunk[owner])
        if follows_plan:
            self.fast_path.watch(all_pieces)
        self._gather_inside_host_(shards)

    @torch.no_grad()
    def remember(self, shard: Tensor, segments: Segments) -> None:
        """Keep this rank's shard as the base of its difference in `refresh_`."""
        self._cache.use_current_stream(shard.device)
        self._cache.store(pieces_of(segments, shard.dtype), self._group.rank, shard)

    @torch.no_grad()
    def refresh_(self, output: Tensor, segments: Segments) -> None:
        """Like `gather_`, for a buffer that holds the other ranks' previous shards, which then need no cache."""
        shards = self._begin(output)
        all_pieces = pieces_of(segments, output.dtype)
        self._plan_refresh(shards, all_pieces)
        for pieces, chunk in chunks(shards, all_pieces):
            self._update_(chunk, pieces, follows_plan=True)
        self._gather_inside_host_(shards)
        if not self._planned.verify():
            raise Disagreement("The hosts have different weights after an all-gather, so a message arrived damaged.")

    def clear(self) -> None:
        """Drop the cache. This is not collective."""
        self._cache.clear()
        self.fast_path.clear()

    def _begin(self, output: Tensor) -> Tensor:
        """Return the buffer with a row per rank."""
        group = self._group
        group.use_device(output.device)
        self._cache.use_current_stream(output.device)
        shards = output.view(group.size, output.numel() // group.size)
        self._meter.costs.has_weights = True
        self._meter.costs.other_plain_bytes += shards[1:].nbytes // len(group.local_ranks)
        return shards

    def _plan_refresh(self, shards: Tensor, pieces: list[Piece]) -> None:
        """Plan the pieces whose previous values are the same on all hosts."""
        group = self._group
        planned = self._planned
        bases = []
        sizes = []
        for piece, values in split(shards, pieces):
            own = values[group.rank]
            previous = self._cache.checksums.get(piece, own.new_zeros((), dtype=torch.int64))
            copies = ((2 * owner + 1) * lossless.checksum(values[owner]) for owner in group.represented)
            bases.append(sum(copies, (2 * group.rank + 1) * previous))
            sizes.append(planned.measure(piece, own) * (lossless.checksum(own) != previous))
        numbers = to_integers([*sizes, *bases])
        group.sum_by_host(Operation.CHECK, [], len(pieces))  # Tables of different lengths would abort the process.
        by_host = planned.agree(pieces, numbers[: len(pieces)], numbers[len(pieces) :])
        planned.plan = {piece: sizes for piece, sizes in planned.plan.items() if len(set(by_host[piece])) == 1}

    def _update_(self, shards: Tensor, pieces: list[Piece], follows_plan: bool) -> list[int]:
        """Bring the represented shards up to date, and return the owners of all shards that were sent or received."""
        is_planned = follows_plan and all(piece in self._planned.plan for piece in pieces)
        changed = self._planned.update_(shards, pieces) if is_planned else self._update_strictly_(shards, pieces)
        self._planned.mark_sent(pieces)
        return changed

    def _update_strictly_(self, shards: Tensor, pieces: list[Piece]) -> list[int]:
        group = self._group
        own = shards[group.rank]

        # 2.
        values = to_integers(lossless.checksum(shards[owner]) for owner in group.owners)
        checksums = dict(zip(group.owners, values, strict=True))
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
        return [*senders, group.rank] if stale else senders

    def _encode(self, own: Tensor, pieces: list[Piece], stale: dict[int, int]) -> dict[int, Tensor]:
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

    def _gather_inside_host_(self, shards: Tensor) -> None:
        """Run step 4 through the staging memory. Outputs that NCCL has seen would pile up, as `Scratch` explains."""
        group = self._group
        if not group.local_peers:
            return
        turns = [turn for host in range(len(group.hosts)) for turn in group.turns(host)]
        for part in shards.split(_STAGING_BYTES // (len(group.local_ranks) * shards.itemsize), dim=1):
            for turn in turns:
                receives = dict(zip(turn, group.staging(part, [part.shape[1]] * len(turn)), strict=True))
                sends = {}
                if group.rank in turn:
                    sends = dict.fromkeys(group.local_peers, receives.pop(group.rank).copy_(part[turn[group.rank]]))
                send_and_receive(group.weights, sends, receives)
                if receives:
                    torch._foreach_copy_([part[turn[peer]] for peer in receives], list(receives.values()))
