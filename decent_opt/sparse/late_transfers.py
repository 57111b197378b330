"""Reductions that advance by one transfer per step, and whose messages travel while the next step computes.

Messages go through host memory, because NCCL would hold a GPU's multiprocessors for as long as they travel. A thread
waits for the download and for the network. All kernels are launched by the caller, in program order.

A transfer can take far longer than any bucket's, so it is cut into pieces, each of which has the whole timeout.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt._pinned import host_empty
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.transfers import PeerMessages, Steps, by_peer, places_in
from decent_opt.communication import DistributedTransport, Traffic, Transport
from decent_opt.communication.host_copy import HostCopy
from decent_opt.communication.transport import Pending
from decent_opt.errors import PeerLost

_PIECES = 16  # of a message to a peer, within the next two bounds; each costs the host some time
_MIN_PIECE_BYTES = 2**15
_MAX_PIECE_BYTES = 2**22
_PIECES_IN_FLIGHT = 4
_COLLECTIVE_BYTES = 2**23  # per rank. Horovod's pieces are larger, because each takes round trips of its own.

_Buffers = dict[int, Tensor]  # by peer


class _Reduction(NamedTuple):
    steps: Steps
    sends: PeerMessages
    receives: PeerMessages


class LateTransfers:
    """The late reductions over one transport. All ranks make the same calls, except for `wait`."""

    def __init__(self, transport: Transport, meter: Meter) -> None:
        self._transport = transport
        self._meter = meter
        self._queued: list[_Reduction] = []
        self._traveling: list[Steps] = []
        self._uploads: list[tuple[Tensor, Tensor]] = []  # each incoming message, and its place in host memory
        self._wait_for_transfer: Callable[[], Traffic] | None = None
        self._rounds = itertools.count()
        self._lock = threading.Lock()  # Horovod's optimizers wait on threads of their own.

    def add(self, steps: Steps) -> None:
        """Run a reduction up to its next messages."""
        if (messages := next(steps, None)) is not None:
            self._queued.append(_Reduction(steps, *messages))

    def send(self) -> None:
        """Start one transfer with the messages of all queued reductions."""
        if not self._queued:
            return
        self.wait()
        outgoing = by_peer(reduction.sends for reduction in self._queued)
        incoming = by_peer(reduction.receives for reduction in self._queued)
        self._traveling += [reduction.steps for reduction in self._queued]
        self._queued = []
        downloads = {peer: list(map(HostCopy, parts)) for peer, parts in outgoing.items()}
        receives = {peer: _host_buffer(parts) for peer, parts in incoming.items()}
        targets = [part for parts in incoming.values() for part in parts]
        self._uploads += zip(targets, places_in(receives, incoming), strict=True)
        self._meter.costs.traffic.include(Traffic(_sizes(outgoing), _sizes(incoming)))

        def sends() -> dict[int, Tensor]:
            return {peer: torch.cat([copy.read() for copy in copies]) for peer, copies in downloads.items()}

        if isinstance(transport := self._transport, DistributedTransport):
            self._wait_for_transfer = transport.message_thread(lambda: _transfer(transport, sends(), receives)).result
        else:
            self._wait_for_transfer = partial(_wait_in_turn, self._post_collectives(sends(), receives))

    def wait(self) -> None:
        """Wait until the link is idle. Threads and Horovod must do so before they post anything else."""
        with self._lock:
            if (wait := self._wait_for_transfer) is not None:
                self._wait_for_transfer = None
                began = time.perf_counter()
                with self._meter.stalling():
                    traffic = wait()
                traffic.waited_at_most(time.perf_counter() - began)
                self._meter.costs.traffic.include(Traffic({}, {}, traffic.wait_seconds, traffic.overlapped_seconds))

    def receive(self) -> None:
        """Continue the reductions whose messages were sent. Those that need another transfer are queued again."""
        self.wait()
        while self._uploads:
            target, source = self._uploads.pop()
            target.copy_(source, non_blocking=True)
        while self._traveling:
            self.add(self._traveling.pop(0))

    def finish(self) -> None:
        """Complete all reductions."""
        self.receive()
        while self._queued:
            self.send()
            self.receive()

    def clear(self) -> None:
        """Abandon all reductions. A transfer that has begun still ends, or its connection would be out of step."""
        if not getattr(self._transport, "has_failed", False):
            with suppress(PeerLost):
                self.wait()
        self._wait_for_transfer = None
        self._queued.clear()
        self._traveling.clear()
        self._uploads.clear()

    def _post_collectives(self, sends: _Buffers, receives: _Buffers) -> list[Pending]:
        """Post equally many pieces on all ranks, because each is a collective of Horovod.

        It spans all ranks of the hosts, even if the transport joins only counterparts. Their messages differ in size.
        """
        mean_bytes = torch.tensor([sum(map(len, sends.values()))], dtype=torch.float64, device="cpu")
        with self._meter.stalling():
            getattr(self._transport, "everyone", self._transport).average_([mean_bytes])
        count = max(1, math.ceil(mean_bytes.item() / _COLLECTIVE_BYTES))
        round = next(self._rounds)  # Only the messages of a round may be in flight together.
        pieces = _pieces(sends, receives, lambda message: message.tensor_split(count), count)
        return [self._transport.post(*piece, round) for piece in pieces]


def _transfer(transport: DistributedTransport, sends: _Buffers, receives: _Buffers) -> Traffic:
    """Exchange the messages. Both ends cut a message alike, because only its length decides."""

    def cut(message: Tensor) -> Sequence[Tensor]:
        return message.split(min(max(math.ceil(len(message) / _PIECES), _MIN_PIECE_BYTES), _MAX_PIECE_BYTES))

    # With one piece at a time, the link would idle for a round trip after each. With all at once, one direction could
    # run ahead and starve the other for longer than the timeout.
    traffic = Traffic()
    posted: deque[Pending] = deque()
    for piece in _pieces(sends, receives, cut):
        if len(posted) == _PIECES_IN_FLIGHT:
            traffic.include(posted.popleft().wait())
        posted.append(transport.post_beside_rounds(*piece))
    traffic.include(_wait_in_turn(posted))
    return traffic


def _pieces(
    sends: _Buffers, receives: _Buffers, cut: Callable[[Tensor], Sequence[Tensor]], at_least: int = 0
) -> list[tuple[_Buffers, _Buffers]]:
    """Return the sends and the receives with the first piece of every message, those with the second, and so on."""
    pieces: defaultdict[int, tuple[_Buffers, _Buffers]] = defaultdict(lambda: ({}, {}))
    for direction, messages in enumerate((sends, receives)):
        for peer, message in messages.items():
            for index, piece in enumerate(cut(message)):
                pieces[index][direction][peer] = piece
    return [pieces[index] for index in range(max(len(pieces), at_least))]


def _wait_in_turn(posted: Sequence[Pending]) -> Traffic:
    traffic = Traffic()
    for pending in posted:
        traffic.include(pending.wait())
    return traffic


def _host_buffer(parts: list[Tensor]) -> Tensor:
    device = next((part.device for part in parts if part.is_cuda), torch.device("cpu"))
    return host_empty([sum(map(len, parts))], torch.uint8, device)


def _sizes(messages: dict[int, list[Tensor]]) -> dict[int, int]:
    return {peer: sum(map(len, parts)) for peer, parts in messages.items()}
