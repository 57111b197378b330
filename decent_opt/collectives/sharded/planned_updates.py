"""Update cached shards without waiting for the device or for other hosts, because all sizes were agreed in advance.

A plan is only a prediction: a shard may change after it was measured. Every update therefore leaves checksums on the
device. The ranks of a host own or represent each shard exactly once, so the sum of their checksums describes the
weights that this host has used. `verify` compares that sum between hosts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from decent_opt.collectives.meter import Meter
from decent_opt.collectives.sharded.cache import Piece, WeightCache, split
from decent_opt.collectives.sharded.group import Operation, ShardGroup
from decent_opt.compression import lossless


class PlannedUpdates:
    """The updates of one cache.

    Attributes:
        plan: For the pieces that need no further comparison, the bytes of each owner's difference, unless it is
            unchanged. All ranks have the same pieces.
        sent_bytes: The size of all messages that this rank has sent.
    """

    def __init__(self, group: ShardGroup, cache: WeightCache, meter: Meter) -> None:
        self._group = group
        self._cache = cache
        self._meter = meter
        self._unverified: list[Tensor] = []  # for each update, a checksum per owner
        self.plan: dict[Piece, dict[int, int]] = {}
        self.sent_bytes = 0

    def measure(self, piece: Piece, own: Tensor) -> Tensor:
        """Return the bytes of this rank's difference, as a scalar on the device."""
        with self._meter.encoding():
            return lossless.body_bytes(own, self._previous(piece, own))

    def agree(self, pieces: Sequence[Piece], sizes: Sequence[int], flags: Sequence[int]) -> dict[Piece, list[int]]:
        """Plan to send differences of these sizes, and return each host's sum of each piece's flag. Collective."""
        sums, theirs = self._group.share(flags, sizes)
        by_owner = {self._group.rank: sizes, **theirs}
        self.plan = {
            piece: {owner: sizes[index] for owner, sizes in by_owner.items() if sizes[index]}
            for index, piece in enumerate(pieces)
        }
        return {piece: [of_host[index] for of_host in sums] for index, piece in enumerate(pieces)}

    def exchange(self, own: Tensor, pieces: Sequence[Piece]) -> dict[int, Tensor]:
        """Swap the planned differences. Return each message that was sent or received by its owner, for `apply_`."""
        group = self._group
        sizes = [sum(self._sizes(pieces, owner)) for owner in group.owners]
        if not any(sizes):
            return {}
        messages = dict(zip(group.owners, group.staging(own.device, sizes), strict=True))
        message: Tensor = messages[group.rank]
        with self._meter.encoding():
            bodies = message.split_with_sizes(self._sizes(pieces, group.rank))
            for (piece, values), body in zip(split(own, pieces), bodies, strict=True):
                if body.numel():
                    lossless.encode_body(values, self._previous(piece, values), body)
        self.sent_bytes += message.numel() * len(group.counterparts)
        received = {owner: messages[owner] for owner in group.represented}
        sends = dict.fromkeys(group.counterparts, message)
        with self._meter.blocking():
            self._meter.send_and_receive(group.weights, sends, received)
        return {owner: message for owner, message in messages.items() if message.numel()}

    def apply_(self, message: Tensor, copy: Tensor, pieces: Sequence[Piece], owner: int) -> None:
        """Bring the copy of a represented shard up to date."""
        with self._meter.decoding():
            bodies = message.split_with_sizes(self._sizes(pieces, owner))
            for (_, values), body in zip(split(copy, pieces), bodies, strict=True):
                if body.numel():
                    lossless.decode_body_(body, values)

    def note_used(self, shards: Tensor) -> None:
        """Leave the checksums of planned shards for `verify`."""
        self._unverified += [lossless.checksum(shards[owner]) for owner in self._group.owners]

    def mark_sent(self, pieces: Iterable[Piece]) -> None:
        """Note that all copies of these pieces are up to date."""
        self.plan |= {piece: {} for piece in pieces if piece in self.plan}

    def verify(self) -> bool:
        """Return whether all hosts have used the same weights. Collective if there are unverified updates."""
        if not self._unverified:
            return True
        checksums = to_integers(self._unverified)
        self._unverified = []
        group = self._group
        updates = range(len(checksums) // len(group.owners))
        places = (update * group.size + owner for update in updates for owner in group.owners)
        # Without an odd factor for each place, the sum would not change if a script swapped two layers.
        total = sum((2 * place + 1) * checksum for place, checksum in zip(places, checksums, strict=True))
        first, *others = group.sum_by_host(Operation.VERIFICATION, [total], len(updates))
        return all(other == first for other in others)

    def _sizes(self, pieces: Sequence[Piece], owner: int) -> list[int]:
        return [self.plan[piece].get(owner, 0) for piece in pieces]

    def _previous(self, piece: Piece, own: Tensor) -> Tensor:
        return self._cache.load((piece,), self._group.rank, torch.empty_like(own))


def to_integers(scalars: Iterable[Tensor]) -> list[int]:
    """Read scalars from their device, with at most one host synchronization."""
    tensors = list(scalars)
    return torch.stack(tensors).tolist() if tensors else []
