"""Send gradients in the background, for frameworks that produce them for one owner after the other.

In stream order, such messages would use one link in one direction at a time. Here each peer has a queue of its own, so
all links work while the backward pass continues. Messages go through host memory and gloo, because NCCL must not be
called from threads.
"""

from __future__ import annotations

import time
from collections import defaultdict
from concurrent.futures import Future
from functools import partial

from torch import Tensor

from decent_opt.communication import Traffic, Transport
from decent_opt.communication.host_copy import HostCopy
from decent_opt.communication.message_thread import MessageThread
from decent_opt.communication.transport import Pending, send_and_receive


class Outbox:
    """Ordered messages between pairs of ranks.

    Args:
        upward, downward: Carry the messages to higher and to lower ranks. With one connection, gloo's notice that a
            receive is ready would queue behind the data in the other direction.
    """

    def __init__(self, upward: Transport, downward: Transport) -> None:
        self._rank = upward.rank
        self._upward = upward
        self._downward = downward
        self._threads: defaultdict[int, MessageThread] = defaultdict(MessageThread)
        self._sends: dict[int, Future[Traffic]] = {}  # the latest for each peer
        self._receives: list[Pending] = []

    def send(self, peer: int, message: Tensor) -> None:
        """Start sending a message from any device. It must not be modified afterward."""
        transport = self._upward if peer > self._rank else self._downward
        job = partial(_send_after, self._sends.get(peer), transport, peer, HostCopy(message))
        self._sends[peer] = self._threads[peer](job)

    def receive(self, peer: int, buffer: Tensor) -> None:
        """Start receiving a message into host memory."""
        transport = self._upward if peer < self._rank else self._downward
        self._receives.append(transport.post({}, {peer: buffer}, round=-1))

    def wait(self) -> Traffic:
        """Wait for all messages. What the busiest queue took beyond this wait counts as overlapped."""
        began = time.perf_counter()
        traffic = Traffic()
        busiest = 0.0
        while self._sends:
            queue = self._sends.popitem()[1].result()
            traffic.include(queue)
            busiest = max(busiest, sum(queue.wait_seconds.values()) + queue.overlapped_seconds)
        while self._receives:
            traffic.include(self._receives.pop(0).wait())
        waited = time.perf_counter() - began
        return Traffic(traffic.sent, traffic.received, {-1: waited}, max(0.0, busiest - waited))


def _send_after(previous: Future[Traffic] | None, transport: Transport, peer: int, message: HostCopy) -> Traffic:
    """Send a message, or repeat the error of the previous one, so that a lost peer costs only one timeout."""
    traffic = Traffic() if previous is None else previous.result()
    traffic.include(send_and_receive(transport, {peer: message.read()}, {}))
    return traffic
