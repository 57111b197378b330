"""Combine the messages of several buckets into one transfer, and wait for a transfer only when the next one is due.

NCCL runs a communicator's sends one after the other, so only fewer transfers save round trips. Messages are
concatenated unchanged, and neither the results nor the bytes depend on which of them travel together.

With `CUDA_DEVICE_MAX_CONNECTIONS=1`, all streams share one queue. Anything that waits for a transfer, even another
transfer, then stalls every kernel that is launched after it. That is why the wait is launched as late as possible.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.collectives.meter import Meter
from decent_opt.collectives.scratch import Scratch
from decent_opt.communication import DistributedTransport, Transport, transfer_sizes
from decent_opt.communication.side_stream import SideWork

MAX_COPIED_BYTES = 2**29  # of gradients that were copied into flat buffers, and wait for their transfer

PeerMessages = Iterable[tuple[int, Tensor]]

Steps = Iterator[tuple[PeerMessages, PeerMessages]]
"""A reduction. It yields its sends and its receives, and continues once they have arrived."""


class _Reduction(NamedTuple):
    steps: Steps
    sends: PeerMessages
    receives: PeerMessages
    callbacks: list[Callable[[], object]]


class TransferQueue:
    """The unfinished reductions over one transport. All ranks make the same calls, on one stream until `finish`.

    Args:
        connect: Returns the transport, which a job that steps aside never needs.
        in_flight: The result of `bytes_in_flight`, which must be the same on all ranks.
    """

    def __init__(self, connect: Callable[[], Transport], meter: Meter, in_flight: float) -> None:
        self.in_flight = in_flight
        self._connect = connect
        self._meter = meter
        self._scratch = Scratch()
        self._device = torch.device("cpu")
        self._queued: list[_Reduction] = []
        self._traveling: list[_Reduction] = []
        self._on_arrival: list[Callable[[], None]] = []
        self._queued_bytes = 0
        self._copied_bytes = 0  # since the queue was last empty
        self._pass_bytes = 0  # since the last `finish`
        self._previous_pass_bytes = 0

    @property
    def is_busy(self) -> bool:
        """Whether a reduction is unfinished."""
        return bool(self._queued or self._traveling)

    def add(self, steps: Steps, nbytes: int, device: torch.device) -> None:
        """Run a reduction up to its first messages. `nbytes` estimates their size, equally on all ranks."""
        if device != self._device:
            self.finish()
            self._device = device
        if self._queued_bytes and self._queued_bytes + nbytes > transfer_sizes.MAX_TRANSFER_BYTES:
            self._send()
        self._queued_bytes += nbytes
        self._pass_bytes += nbytes
        self._continue(steps, [])

    def then(self, callback: Callable[[], object], copied_bytes: int = 0) -> None:
        """Call a function when the reduction that has just been added is complete.

        Args:
            copied_bytes: The memory that lives until then, equally on all ranks. It can be far more than the messages.
        """
        if not self._queued:
            callback()
            return
        self._queued[-1].callbacks.append(callback)
        self._copied_bytes += copied_bytes
        if self._copied_bytes >= MAX_COPIED_BYTES:
            self._drain()

    def send_if_due(self) -> None:
        """Start a transfer if enough is queued. On a short link, anything is enough."""
        total = self._previous_pass_bytes
        due = transfer_sizes.transfer_bytes(self.in_flight, total, total - self._pass_bytes)
        if self._queued and self._queued_bytes >= due:
            self._send()

    def finish(self) -> None:
        """Complete all reductions. With NCCL, only the current stream waits."""
        self._drain()
        self._previous_pass_bytes = self._pass_bytes or self._previous_pass_bytes
        self._pass_bytes = 0

    def clear(self) -> None:
        """Abandon all reductions and release the memory, without communicating."""
        if self._on_arrival:  # The transfer still uses its memory, and this may be another stream.
            self._on_arrival[0]()
            torch.get_device_module(self._device).synchronize(self._device)
        self._on_arrival = []
        self._queued = []
        self._traveling = []
        self._queued_bytes = 0
        self._pass_bytes = 0
        self._copied_bytes = 0
        self._scratch.clear()

    def _drain(self) -> None:
        while self.is_busy:
            self._send()
        self._copied_bytes = 0

    def _continue(self, steps: Steps, callbacks: list[Callable[[], object]]) -> None:
        if (messages := next(steps, None)) is not None:
            self._queued.append(_Reduction(steps, *messages, callbacks))
            return
        for callback in callbacks:
            callback()

    def _send(self) -> None:
        """Receive the previous transfer, and start the next one before decoding it."""
        arrived = self._receive()
        self._traveling = self._queued
        self._queued = []
        self._queued_bytes = 0
        if self._traveling:
            self._start()
        if not self._is_stream_ordered:
            arrived += self._receive()
        for reduction in arrived:
            self._continue(reduction.steps, reduction.callbacks)

    def _start(self) -> None:
        outgoing = by_peer(reduction.sends for reduction in self._traveling)
        incoming = by_peer(reduction.receives for reduction in self._traveling)
        groups = [*outgoing.values(), *incoming.values()]
        is_staged = any(len(parts) > 1 for parts in groups)
        buffers = self._staging_buffers(groups) if is_staged else [parts[0] for parts in groups]
        sends = dict(zip(outgoing, buffers[: len(outgoing)], strict=True))
        receives = dict(zip(incoming, buffers[len(outgoing) :], strict=True))
        if is_staged:
            _copy(places_in(sends, outgoing), list(chain(*outgoing.values())))

        transfer = partial(self._meter.send_and_receive, self._connect(), sends, receives)
        if not self._is_stream_ordered:
            transfer()
        elif self._meter.timer.is_timing:  # Only a stream that waits at once can time the transfer for the report.
            self._on_arrival.append(SideWork("gradients between hosts", self._device, transfer).wait)
        else:
            pending = self._connect().post(sends, receives, round=-1)
            self._on_arrival.append(lambda: self._meter.costs.traffic.include(pending.wait()))
        if is_staged:
            self._on_arrival.append(partial(_copy, list(chain(*incoming.values())), places_in(receives, incoming)))

    def _staging_buffers(self, groups: list[list[Tensor]]) -> list[Tensor]:
        """Return an aligned buffer for each group of messages."""
        sizes = [sum(map(len, parts)) for parts in groups]
        padded = [size + -size % 16 for size in sizes]
        memory = self._scratch.take(torch.empty(0, device=self._device), sum(padded))
        return [buffer[:size] for buffer, size in zip(memory.split_with_sizes(padded), sizes, strict=True)]

    def _receive(self) -> list[_Reduction]:
        while self._on_arrival:
            self._on_arrival.pop(0)()
        arrived = self._traveling
        self._traveling = []
        return arrived

    @property
    def _is_stream_ordered(self) -> bool:
        transport = self._connect()
        return isinstance(transport, DistributedTransport) and transport.is_stream_ordered(self._device)


def together(reductions: Iterable[Steps]) -> Steps:
    """Run reductions side by side, so that they share their round trips. A peer may then have several messages."""
    running = list(reductions)
    while due := [(steps, messages) for steps in running if (messages := next(steps, None)) is not None]:
        running = [steps for steps, _ in due]
        sends, receives = zip(*(messages for _, messages in due), strict=True)
        yield list(chain(*sends)), list(chain(*receives))


def by_peer(messages: Iterable[PeerMessages]) -> dict[int, list[Tensor]]:
    """Return the bytes of each peer's messages, in their order."""
    parts: dict[int, list[Tensor]] = defaultdict(list)
    for peer, message in chain.from_iterable(messages):
        if message.numel():
            parts[peer].append(message.view(torch.uint8))
    return parts


def places_in(buffers: dict[int, Tensor], parts: dict[int, list[Tensor]]) -> list[Tensor]:
    """Return where each message is in its peer's buffer."""
    return [place for peer in parts for place in buffers[peer].split_with_sizes(list(map(len, parts[peer])))]


def _copy(targets: list[Tensor], sources: list[Tensor]) -> None:
    if targets:
        torch._foreach_copy_(targets, sources)
