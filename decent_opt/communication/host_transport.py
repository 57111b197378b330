"""Messages between hosts whose ranks hold copies of one replica: each crosses the slow link once.

All ranks of a host compute the same messages. The first rank exchanges the first message with its counterparts on the
other hosts, the next rank the second, and so on, so that all network cards are used. Each rank passes what it receives
to the others of its host, which therefore stay equal bit for bit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from decent_opt.communication.message_thread import MessageThread
from decent_opt.communication.transport import Pending, Traffic, Transport, in_world


class HostTransport:
    """To the other hosts.

    Args:
        across: to the counterparts on the other hosts.
        inside: to the ranks of the own host.

    Attributes:
        in_world, message_thread: as in `DistributedTransport`.
    """

    def __init__(self, across: Transport, inside: Transport) -> None:
        self.across, self.inside = across, inside
        self.rank, self.size = across.rank, across.size
        self.in_world = [in_world(across, rank) for rank in range(across.size)]
        self.message_thread: MessageThread = getattr(across, "message_thread", None) or MessageThread()
        self._posted = 0

    @property
    def through_host(self) -> bool:
        """Do messages from an accelerator go through host memory?"""
        return getattr(self.across, "through_host", False)

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Pending:
        """Have one rank of the host exchange these messages; all of them have to post the same, in the same order."""
        sender = self._posted % self.inside.size
        self._posted += 1
        own = self.across.post(sends, receives, round) if sender == self.inside.rank else None
        return _OnHost(self.inside, sender, own, receives, round)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        return self.across.average_(tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        self.across.broadcast_(tensors, source)

    def gather(self, item: object) -> list[object]:
        return self.across.gather(item)

    def close(self) -> None:
        """Does nothing: both transports belong to whoever made them."""


class _OnHost:
    """`own`: the exchange, on the rank that has posted it."""

    def __init__(
        self, inside: Transport, sender: int, own: Pending | None, receives: Mapping[int, Tensor], round: int
    ) -> None:
        self._inside, self._sender, self._own, self._receives, self._round = inside, sender, own, receives, round

    def wait(self) -> Traffic:
        """The traffic between hosts; no bytes on the ranks that get the messages from their own host."""
        traffic = Traffic() if self._own is None else self._own.wait()
        others = [rank for rank in range(self._inside.size) if rank != self._inside.rank]
        for peer, message in sorted(self._receives.items()):
            if self._own is None:
                passed = self._inside.post({}, {self._sender: message}, self._round).wait()
                traffic.wait_seconds[peer] = sum(passed.wait_seconds.values())
            else:
                self._inside.post(dict.fromkeys(others, message), {}, self._round).wait()
        return traffic
