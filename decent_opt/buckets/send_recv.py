"""Sending the message about a bucket to the neighbours, and receiving theirs.

    parameters on the CPU              message -> neighbours
    parameters on an accelerator       message -> host memory -> neighbours -> host memory -> message

Through host memory this works with any backend, headers and checksums are checked, and a lost peer is noticed within
the timeout. On links of 10 Gbit/s and below the copies take less time than the sending. They run on a CUDA stream of
their own, and the message thread waits for them, not the main thread.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from concurrent.futures import Future

from torch import Tensor

from decent_opt.buckets.host_copy import HostCopy, host_buffer, to_device, wait_for_copies
from decent_opt.buckets.message import address, check
from decent_opt.communication import Pending, Traffic, Transport


class SendRecv:
    """Posts the message at construction; `wait` fills the incoming buffers.

    Args:
        transport: this worker's access to the others.
        message: for all in `receivers`, sealed; it must not change before `wait` has returned.
        incoming: a buffer for each neighbour that sends.
        round: its number, which has to stand in the messages.
    """

    def __init__(
        self, transport: Transport, message: Tensor, receivers: Iterable[int], incoming: dict[int, Tensor], round: int
    ) -> None:
        self._transport, self._incoming, self._round = transport, incoming, round
        self._on_host: dict[int, Tensor] = {}
        self._fetched: Future[Traffic] | None = None
        self._posted: Future[Pending] = Future()
        through_host = is_on_accelerator(message) and getattr(transport, "through_host", False)
        self._over_device = is_on_accelerator(message) and not through_host
        if through_host:
            transport.message_thread.posts = True  # type: ignore[attr-defined]
        # If some parameters are on the CPU, the same thread posts for both, so that all workers post in the same order.
        if not (through_host or getattr(getattr(transport, "message_thread", None), "posts", False)):
            self._posted.set_result(transport.post(dict.fromkeys(receivers, message), incoming, round))
            return
        self._on_host, copied = {peer: host_buffer(buffer) for peer, buffer in incoming.items()}, HostCopy(message)

        def post() -> Pending:
            message = copied.read()
            address(message, round, transport.rank)
            return transport.post(dict.fromkeys(receivers, message), self._on_host, round)

        self._posted = transport.message_thread(post)  # type: ignore[attr-defined]

    def fetch(self) -> None:
        """Have the message thread wait for the messages, check them and copy them to the device; after all posts.

        With the device's own backend `wait` does all: there it only makes the current stream wait.
        """
        thread = getattr(self._transport, "message_thread", None)
        if thread is not None and not self._over_device:
            self._fetched = thread(self._collect)

    def wait(self) -> Traffic:
        """Return when all messages have come and are checked.

        Raises:
            PeerLost: a peer did not answer in time, or sent something else.
        """
        if self._fetched is None:
            traffic = self._collect()
        else:
            began = time.perf_counter()
            traffic = self._fetched.result()
            traffic.waited_at_most(time.perf_counter() - began)
        if self._on_host:
            wait_for_copies(next(iter(self._incoming.values())).device)
        return traffic

    def _collect(self) -> Traffic:
        traffic = self._posted.result().wait()
        for peer, message in (self._on_host or self._incoming).items():
            check(message, self._round, peer, self._transport)
        for peer, message in self._on_host.items():
            to_device(message, self._incoming[peer])
        return traffic


def is_on_accelerator(message: Tensor) -> bool:
    """Is it in an accelerator's memory?"""
    return message.device.type != "cpu"
