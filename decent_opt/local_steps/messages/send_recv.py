"""Point-to-point exchange of one bucket's message with the neighbors.

    parameters on the CPU              message -> neighbors
    parameters on an accelerator       message -> host memory -> neighbors -> host memory -> message

Staging in host memory works with any backend, allows headers and checksums to be verified, and detects a lost peer
within the timeout. At bandwidths of 10 Gbit/s and below, the copies take less time than the transfer. They run on a
dedicated CUDA stream, and the message thread waits for them instead of the main thread.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from concurrent.futures import Future

from torch import Tensor

from decent_opt.communication import Pending, Traffic, Transport
from decent_opt.communication.host_copy import HostCopy, host_buffer, to_device, wait_for_copies
from decent_opt.local_steps.messages.message import address, check


class SendRecv:
    """An exchange of messages that is posted on construction and completed by `wait`.

    Args:
        transport: this worker's connection to the others.
        message: the sealed message to send. It must not change until `wait` returns.
        receivers: the ranks to send the message to.
        incoming: a receive buffer for each neighbor that sends.
        round: the round number, which the message headers must carry.
    """

    def __init__(
        self, transport: Transport, message: Tensor, receivers: Iterable[int], incoming: dict[int, Tensor], round: int
    ) -> None:
        self._transport = transport
        self._incoming = incoming
        self._round = round
        self._on_host: dict[int, Tensor] = {}
        self._fetched: Future[Traffic] | None = None
        self._posted: Future[Pending] = Future()
        through_host = is_on_accelerator(message) and getattr(transport, "through_host", False)
        self._over_device = is_on_accelerator(message) and not through_host
        if through_host:
            transport.message_thread.posts = True  # type: ignore[attr-defined]
        # Once the message thread posts for an accelerator, it also posts for CPU parameters, so that all workers post
        # in the same order.
        if not (through_host or getattr(getattr(transport, "message_thread", None), "posts", False)):
            self._posted.set_result(transport.post(dict.fromkeys(receivers, message), incoming, round))
            return
        self._on_host = {peer: host_buffer(buffer) for peer, buffer in incoming.items()}
        host_copy = HostCopy(message)

        def post() -> Pending:
            message = host_copy.read()
            address(message, round, transport.rank)
            return transport.post(dict.fromkeys(receivers, message), self._on_host, round)

        self._posted = transport.message_thread(post)  # type: ignore[attr-defined]

    def fetch(self) -> None:
        """Let the message thread wait for the messages, verify them and copy them to the device.

        Call this after all messages have been posted. With the device's own backend, `wait` does all the work, since
        waiting then only blocks the current stream.
        """
        thread = getattr(self._transport, "message_thread", None)
        if thread is not None and not self._over_device:
            self._fetched = thread(self._collect)

    def wait(self) -> Traffic:
        """Wait until all messages have arrived and have been verified.

        Raises:
            PeerLost: if a peer timed out or sent an unexpected message.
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
    """Return whether a message is in accelerator memory."""
    return message.device.type != "cpu"
