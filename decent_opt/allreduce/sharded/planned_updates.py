"""Update cached shards without waiting for the device or for other hosts, because all sizes were agreed in advance.

A plan is only a prediction: a shard may change after it was measured. Every update therefore leaves checksums on the
device. The ranks of a host own or represent each shard exactly once, so the sum of their checksums describes the
weights that this host has used. `verify` compares that sum between hosts.

An exchange per all-gather would pay the link's latency for every layer. Differences therefore travel in *windows*,
which also carry those that later all-gathers will need. On a GPU, the next window travels while one is used.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from torch import Tensor

from decent_opt.allreduce.sharded.cache import Piece, Pieces, WeightCache, split
from decent_opt.allreduce.sharded.differences import Differences, Reader, to_integers
from decent_opt.allreduce.sharded.group import Operation, ShardGroup, aligned
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.scratch import Scratch
from decent_opt.communication.side_stream import SideWork
from decent_opt.compression import lossless

WINDOW_BYTES = 2**25  # of the messages that an average rank sends and receives. Two windows can exist at a time.
CPU_WINDOW_BYTES = 2**28  # There, memory is less scarce, and an exchange overlaps with nothing.
_USES_AFTER_WASTE = 16  # A layer that passes often skip then wastes at most one difference in so many.
UNPLANNED = -(2**48)  # in place of a size. It keeps the sum over all ranks negative.


class _Window(NamedTuple):
    """An exchange, and its differences that have not been used yet, by piece and owner."""

    transfer: SideWork
    bodies: dict[Piece, dict[int, Tensor]]


class PlannedUpdates:
    """The updates of one cache. All ranks form the same windows, because only sums over all of them decide.

    Attributes:
        differences: This rank's, which must be measured before `agree` plans to send them.
        plan: For the pieces that need no further comparison, the bytes of each owner's difference, or nothing if no
            rank's has changed. All ranks have the same pieces.
        sent_bytes: The size of all messages that this rank has sent.
    """

    def __init__(self, group: ShardGroup, cache: WeightCache, meter: Meter) -> None:
        self._group = group
        self._meter = meter
        self._owners = sorted(group.owners)
        self._unverified: list[Tensor] = []  # for each update, a checksum per owner
        self._unsent: dict[Piece, int] = {}  # what each adds to a window, in the expected order of use
        # These wait for their all-gather, so that a layer which some passes skip wastes its bytes only once.
        self._skipped: set[Piece] = set()  # not gathered since an earlier plan
        self._irregular: Counter[Piece] = Counter()  # sent ahead in vain, with the uses until the next try
        self._slots = Scratch(), Scratch()
        self._windows: dict[Scratch | None, _Window] = {}  # None is the group's staging memory
        self.differences = Differences(cache, group.rank, meter)
        self.plan: dict[Piece, dict[int, int]] = {}
        self.sent_bytes = 0

    def checksums(self, parts: Iterable[Tensor]) -> Tensor:
        """Return each part's checksums of this rank's row and of those that it represents, in ascending order."""
        return lossless.checksums([rows[owner] for rows in parts for owner in self._owners])

    def agree(self, sizes: Mapping[Piece, int], terms: Sequence[int] = ()) -> list[bool]:
        """Plan to send differences of these sizes, and return whether all hosts have the same sum of each term.

        This is collective. The pieces should be in the order of their use.
        """
        group = self._group
        own = list(sizes.values())
        by_host, theirs = group.share([*own, *terms], own)
        sums = list(zip(*by_host, strict=True))
        by_owner = {group.rank: own, **theirs}
        self.reset()
        for index, piece in enumerate(sizes):
            total = sum(sums[index])
            if total > 0:
                self.plan[piece] = {owner: row[index] for owner, row in by_owner.items()}
                self._unsent[piece] = total * len(group.hosts) // group.size
            elif total == 0:
                self.plan[piece] = {}
        return [len(set(of_term)) == 1 for of_term in sums[len(own) :]]

    def reset(self, unchanged: Iterable[Piece] = ()) -> None:
        """Replace the plan with one that sends nothing."""
        self.mark_sent([piece for window in self._windows.values() for piece in window.bodies])
        self._skipped.update(self._unsent)
        self._unsent = {}
        self.plan = {piece: {} for piece in unchanged}

    def exclude(self, piece: Piece) -> None:
        """Leave a piece to the strict all-gather."""
        self.mark_sent([piece])
        del self.plan[piece]

    def exchange(self, own: Tensor, pieces: Sequence[Piece], read: Reader) -> None:
        """Start to swap the differences of these pieces, unless that has happened, and of the next ones. Collective."""
        if not self._unsent:
            return
        limit = CPU_WINDOW_BYTES if own.device.type == "cpu" else WINDOW_BYTES
        slots = [slot for slot in self._slots if slot not in self._windows]
        values = dict(split(own, pieces))

        def current(members: Pieces) -> list[Tensor]:
            later = iter(read(tuple(piece for piece in members if piece not in values)))
            return [values[piece] if piece in values else next(later) for piece in members]

        def send(slot: Scratch | None, members: list[Piece]) -> None:
            self._windows[slot] = self._send(members, current, slot, own)

        if due := [piece for piece in pieces if piece in self._unsent]:
            self._skipped.difference_update(due)
            self._irregular.subtract(due)
            room = limit - sum(map(self._unsent.pop, due))
            if slots and room > 0:
                send(slots.pop(0), due + self._take_ahead(room))
            else:
                send(None, due)
        while slots and (ahead := self._take_ahead(limit)):
            send(slots.pop(0), ahead)
        if not self._unsent:
            self.differences.finish(own.device)

    def apply_(self, shards: Tensor, pieces: Sequence[Piece]) -> list[int]:
        """After `exchange`, bring the represented shards up to date, and return the owners whose shards changed."""
        changed: set[int] = set()
        for piece, rows in split(shards, pieces):
            bodies = self._take_bodies(piece) or {}
            changed.update(bodies)
            with self._meter.decoding():
                for owner in bodies.keys() - {self._group.rank}:
                    lossless.decode_body_(bodies[owner], rows[owner])
        return sorted(changed)

    def note_used(self, parts: Iterable[Tensor]) -> Tensor:
        """Leave the checksums of planned shards for `verify`, and return this rank's. All must cut the same parts."""
        self._unverified.append(self.checksums(parts))
        return self._unverified[-1][self._owners.index(self._group.rank) :: len(self._owners)]

    def mark_sent(self, pieces: Iterable[Piece]) -> None:
        """Note that all copies of these pieces are up to date."""
        for piece in pieces:
            if self.plan.get(piece):
                self.plan[piece] = {}
                self._unsent.pop(piece, None)
                if self._take_bodies(piece) is not None:
                    self._irregular[piece] = _USES_AFTER_WASTE

    def wait(self) -> None:
        """Order the current stream after the windows that no all-gather has needed so far."""
        for window in self._windows.values():
            window.transfer.wait()

    def clear(self) -> None:
        """Release the memory that no window uses. This is not collective."""
        for slot in self._slots:
            slot.clear()
        self.differences.clear()

    def verify(self) -> bool:
        """Return whether all hosts have used the same weights. Collective if there are unverified updates."""
        if not self._unverified:
            return True
        checksums = to_integers(self._unverified)
        self._unverified = []
        group = self._group
        updates = range(len(checksums) // len(group.owners))
        places = (update * group.size + owner for update in updates for owner in self._owners)
        # Without an odd factor for each place, the sum would not change if a script swapped two layers.
        total = sum((2 * place + 1) * checksum for place, checksum in zip(places, checksums, strict=True))
        first, *others = group.sum_by_host(Operation.VERIFICATION, [total], len(updates))
        return all(other == first for other in others)

    def _take_ahead(self, room: int) -> list[Piece]:
        """Remove and return as many of the next pieces as fit."""
        pieces = []
        for piece, nbytes in self._unsent.items():
            if piece not in self._skipped and self._irregular[piece] <= 0:
                room -= nbytes
                if room < 0:
                    break
                pieces.append(piece)
        for piece in pieces:
            del self._unsent[piece]
        return pieces

    def _send(self, pieces: Sequence[Piece], read: Reader, slot: Scratch | None, like: Tensor) -> _Window:
        group = self._group
        sizes = {owner: [self.plan[piece][owner] for piece in pieces] for owner in group.owners}
        spans = aligned([sum(row) for row in sizes.values()])
        nbytes = spans[-1].stop
        memory = group.staging(like.device, [nbytes])[0] if slot is None else slot.take(like, nbytes)
        messages = {owner: memory[span] for owner, span in zip(sizes, spans, strict=True)}
        bodies: dict[Piece, dict[int, Tensor]] = {piece: {} for piece in pieces}
        for owner, message in messages.items():
            for piece, body in zip(pieces, message.split_with_sizes(sizes[owner]), strict=True):
                if body.numel():
                    bodies[piece][owner] = body
        self.differences.write({piece: one[group.rank] for piece, one in bodies.items() if group.rank in one}, read)
        own = messages.pop(group.rank)
        self.sent_bytes += own.numel() * len(group.counterparts)
        swap = partial(self._swap, dict.fromkeys(group.counterparts, own), messages)
        return _Window(SideWork("weights between hosts", like.device, swap), bodies)

    def _swap(self, sends: dict[int, Tensor], receives: dict[int, Tensor]) -> None:
        if any(map(Tensor.numel, chain(sends.values(), receives.values()))):
            with self._meter.blocking():
                self._meter.send_and_receive(self._group.weights, sends, receives)

    def _take_bodies(self, piece: Piece) -> dict[int, Tensor] | None:
        """Remove a piece from its window, if it is in one. Its differences are valid until the next exchange."""
        for slot, window in self._windows.items():
            if piece in window.bodies:
                window.transfer.wait()
                if len(window.bodies) == 1:
                    del self._windows[slot]
                return window.bodies.pop(piece)
        return None
