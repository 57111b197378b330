"""Measure the link to a rank's peers with messages of its own, and fit a power of two to the result."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import torch

from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.communication.transport import Transport, send_and_receive
from decent_opt.config.shares import CODEC_SHARE, HIDDEN_SHARE

type MaxOverRanks = Callable[[list[float]], list[float]]
"""Returns the elementwise maximum over all ranks that measure together. Collective."""

_SMALLEST_BYTES = 8
_LARGEST_BYTES = 2**25
_FIRST_SHARE = 1 / 128  # of the bytes in question, so that the first message is harmless on any usable link
# The first measurement stays within this share, or it would send more than a run's first steps together.
_FIRST_LIMIT = 1 / 16
_NEGLIGIBLE_BYTES = 2**12
_MAX_GROWTH = 16
_MIN_SECONDS = 0.02  # Shorter transfers mostly measure the scheduler, and the bursts that a shaped link allows.
_MAX_SECONDS = 0.25

# A rung is kept while the need is within these multiples of it. Each rung is chosen for a need from 1/2 to 1.
_KEEP_FROM = 1 / 3
_KEEP_UP_TO = 1.25


class Link(NamedTuple):
    """The connection that carries the gradients between hosts. Each receiver gets `share` of this rank's elements."""

    transport: Transport
    receivers: Collection[int]
    senders: Collection[int]
    share: float

    @classmethod
    def of_replicas(cls, levels: Sequence[Transport]) -> Link:
        """Return the link of an all-reduce, whose last level is the one between hosts."""
        peers = [peer for peer in range(levels[-1].size) if peer != levels[-1].rank]
        return cls(levels[-1], peers, peers, 2 / math.prod(level.size for level in levels))


class LinkTimes(NamedTuple):
    """The seconds of an exchange with the peers on the slowest rank: without a payload, and in addition for it."""

    latency: float
    transfer: float


class LinkProbe:
    """Times messages that grow until they take long enough. The next measurement starts from that size.

    Attributes:
        sent_bytes: what the last measurement has sent.
    """

    def __init__(self) -> None:
        self.sent_bytes = 0
        self._nbytes = 0.0

    def measure(
        self,
        transport: Transport,
        receivers: Collection[int],
        senders: Collection[int],
        nbytes: int,
        seconds: float,
        device: torch.device,
        max_over_ranks: MaxOverRanks,
    ) -> LinkTimes:
        """Return the times of sending `nbytes` to each receiver. Collective, and the link must be idle.

        Args:
            nbytes: the same on all ranks.
            seconds: about how long a message may take, the same on all ranks.
            device: where the messages are.
        """

        def time_exchanges(size: int, count: int) -> float:
            """Return the mean time of consecutive exchanges, in the faster of two attempts."""
            sends = dict.fromkeys(receivers, torch.zeros(size, dtype=torch.uint8, device=device))
            receives = {peer: torch.empty(size, dtype=torch.uint8, device=device) for peer in senders}
            attempts = []
            for _ in range(2):
                began = time.perf_counter()
                for _ in range(count):
                    self.sent_bytes += sum(send_and_receive(transport, sends, receives).sent.values())
                synchronize(device)
                attempts.append(time.perf_counter() - began)
            return min(attempts) / count

        self.sent_bytes = 0
        largest = max(_SMALLEST_BYTES, min(nbytes, _LARGEST_BYTES))
        if not self._nbytes:
            largest = min(largest, max(_NEGLIGIBLE_BYTES, round(nbytes * _FIRST_LIMIT)))
        latency = time_exchanges(_SMALLEST_BYTES, 2)  # a round trip, since a peer's earlier message arrives at once
        while True:
            size = min(largest, max(_SMALLEST_BYTES, round(self._nbytes or nbytes * _FIRST_SHARE)))
            latency, total = max_over_ranks([latency, time_exchanges(size, 1)])
            transfer = max(total - latency, 1e-9)
            enough = max(latency, _MIN_SECONDS, min(seconds, _MAX_SECONDS))
            self._nbytes = size * min(_MAX_GROWTH, 1.5 * enough / transfer)
            if transfer >= enough or size == largest:
                return LinkTimes(latency, transfer * nbytes / size)


def slices_for(
    compute: float, whole: float, late: float, most: int, current: int | None = None, codec: float = 0.0
) -> int:
    """Return the p of `sparse` that suits the link, up to `most`.

    Args:
        compute: The seconds that a step computes.
        whole: The seconds that a whole gradient takes to send.
        late: Those that as many bytes take on the path of the slices, which may be slower or faster.
        codec: Those that a whole gradient takes to encode and decode. They never start a delay on a fast link.
    """
    hidden = HIDDEN_SHARE * compute
    if most == 1 or not hidden or rung(whole / hidden, most, current) == 1:
        return 1
    need = max(late / hidden, codec / (CODEC_SHARE * compute))
    slices = max(2, min(most, rung(need, most, current)))
    return slices if late / slices <= max(whole, compute) else 1  # The step would wait longer than it does without.


def rung(need: float, highest: int, current: int | None = None) -> int:
    """Return the smallest power of two that covers the need, up to `highest`, or `current` if that is close enough."""
    if current is not None and _KEEP_FROM * current < need <= _KEEP_UP_TO * current:
        return current
    chosen = 1
    while chosen < min(need, highest):
        chosen *= 2
    return chosen
