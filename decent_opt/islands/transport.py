"""A `Transport` between the members of a view, so that islands run the same rounds as other workers.

For an exact average, each member receives one slice of the tensor from all others, sums the slices in member order, and
sends the mean to all. Each sends 2 (n - 1) / n of the tensor's bytes, and the result is bit-identical on all members.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as TooLate

import torch
from torch import Tensor

from decent_opt.communication import Traffic
from decent_opt.communication.message_thread import MessageThread
from decent_opt.errors import PeerLost
from decent_opt.islands.connections import Channel, Gone, Inbox
from decent_opt.islands.link import COLLECTIVE, ROUND
from decent_opt.islands.serialization import deserialize, serialize
from decent_opt.islands.views import View
from decent_opt.replica.bucket import bytes_of


class IslandTransport:
    """One member's connection to the other members of a view.

    Args:
        view: The members. A member's rank is its index in the view.
        me: This member's name.
        inbox: Holds the messages from the other members.
        send: Called with (receiver, kind, view, body) to send a message.
        timeout: Seconds to wait for a member.

    Attributes:
        counting: The ranks whose values are included in an exact average.
        through_host, message_thread: See `DistributedTransport`.
    """

    through_host = True

    def __init__(
        self,
        view: View,
        me: str,
        inbox: Inbox,
        send: Callable[[str, int, int, bytes | Tensor], Future[None]],
        timeout: float,
    ) -> None:
        self.view, self.timeout, self._inbox, self._send = view, timeout, inbox, send
        self.rank, self.size, self.message_thread = view.names.index(me), len(view.members), MessageThread()
        self.counting = list(range(self.size))

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> IslandPending:
        return self._post(ROUND, sends, receives, round)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        sent = 0
        for tensor in tensors if self.size > 1 else ():
            whole = tensor.detach().to("cpu").reshape(-1).contiguous()
            pieces = whole.tensor_split(self.size)
            own = pieces[self.rank]
            rows = {rank: own.clone() if rank == self.rank else torch.empty_like(own) for rank in range(self.size)}
            sent += self._swap({rank: pieces[rank] for rank in self._others()}, rows)
            mean = torch.stack([rows[rank] for rank in self.counting]).sum(0).div_(len(self.counting))
            own.copy_(mean)
            sent += self._swap(dict.fromkeys(self._others(), own), dict(enumerate(pieces)))
            tensor.detach().copy_(whole.view(tensor.shape))
        return sent

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        for tensor in tensors if self.size > 1 else ():
            whole = tensor.detach().to("cpu").reshape(-1).contiguous()
            if self.rank == source:
                self._swap(dict.fromkeys(self._others(), whole), {})
            else:
                self._swap({}, {source: whole})
                tensor.detach().copy_(whole.view(tensor.shape))

    def gather[Item](self, item: Item) -> list[Item]:
        text, _ = serialize(item)
        own = dict.fromkeys(self._others(), text.encode())
        pending = self._post(COLLECTIVE, own, dict.fromkeys(self._others()), -1)
        pending.wait()
        return [deserialize(pending.came[rank].decode() if rank in own else text, []) for rank in range(self.size)]

    def close(self) -> None:
        """End the message thread. The connections are owned by the island and stay open."""
        self.message_thread.close()

    def _others(self) -> list[int]:
        return [rank for rank in range(self.size) if rank != self.rank]

    def _swap(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> int:
        """Exchange tensors with other members, and return the bytes sent. Nothing is received from this rank."""
        buffers = {rank: bytes_of(buffer) for rank, buffer in receives.items() if rank != self.rank}
        traffic = self._post(COLLECTIVE, {rank: bytes_of(t) for rank, t in sends.items()}, buffers, -1).wait()
        return sum(traffic.sent.values())

    def _post(
        self, kind: int, sends: Mapping[int, bytes | Tensor], receives: Mapping[int, Tensor | None], round: int
    ) -> IslandPending:
        number, names = self.view.number, self.view.names
        wanted = {rank: self._inbox.ask(Channel(number, kind, names[rank])) for rank in receives}
        sent = {rank: self._send(names[rank], kind, number, body) for rank, body in sends.items()}
        return IslandPending(self, {rank: len(body) for rank, body in sends.items()}, receives, sent, wanted, round)


class IslandPending:
    """Messages in flight. After `wait` returns, `came` holds the received ones."""

    def __init__(
        self,
        transport: IslandTransport,
        sizes: dict[int, int],
        receives: Mapping[int, Tensor | None],
        sent: dict[int, Future[None]],
        wanted: dict[int, Future[bytearray]],
        round: int,
    ) -> None:
        self._transport, self._sizes, self._receives, self._round = transport, sizes, receives, round
        self._sent, self._wanted = sent, wanted
        self.came: dict[int, bytearray] = {}

    def wait(self) -> Traffic:
        traffic = Traffic(sent=self._sizes)
        for rank, wanted in self._wanted.items():
            began = time.perf_counter()
            body = self._result(wanted, rank)
            traffic.wait_seconds[rank] = time.perf_counter() - began
            traffic.received[rank] = len(body)
            self.came[rank], buffer = body, self._receives[rank]
            if buffer is not None:
                if buffer.numel() < len(body):
                    raise self._lost(rank, f"has sent {len(body)} bytes, expected {buffer.numel()}")
                if body:
                    # A shorter message fills a prefix of the buffer, as between processes.
                    buffer[: len(body)].copy_(torch.frombuffer(body, dtype=torch.uint8))
        for rank, sent in self._sent.items():
            self._result(sent, rank)
        return traffic

    def _result[Result](self, future: Future[Result], rank: int) -> Result:
        try:
            return future.result(self._transport.timeout)
        except TooLate:
            raise self._lost(rank, f"did not answer within {self._transport.timeout:g} s") from None
        except (Gone, OSError) as error:
            raise self._lost(rank, f"did not answer: {error}") from None

    def _lost(self, rank: int, what: str) -> PeerLost:
        who, when = self._transport.view.members[rank], f" in round {self._round}" if self._round >= 0 else ""
        return PeerLost(f"the island {who.address} {what}{when}", rank=rank, round=self._round)
