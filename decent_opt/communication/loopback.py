"""Run n ranks as n threads of one process, for tests, simulation and experiments without a cluster.

Messages are copied in `post` and delivered in order for each pair of ranks, as between processes. Every wait has a
timeout. When one thread fails, `LoopbackWorld.abort` wakes all others immediately.
"""

from __future__ import annotations

import math
import queue
import threading
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor

from decent_opt.communication.transport import Traffic, ring_all_reduce_bytes
from decent_opt.errors import PeerLost

_ABORT = object()


class Turns:
    """Lets one thread compute at a time, until it waits for the others.

    Threads that compute concurrently hand over the GIL at every small operation, which costs several times as much as
    the work itself. The lock is only advisory: a thread proceeds after waiting for `PATIENCE` seconds, so large
    computations still run in parallel, and a thread that is blocked on something else does not stall the others.
    """

    PATIENCE = 0.2

    def __init__(self) -> None:
        self._free = threading.Lock()
        self._mine = threading.local()

    def take(self) -> None:
        """Wait for this thread's turn, for at most `PATIENCE` seconds."""
        self._mine.held = self._free.acquire(timeout=self.PATIENCE)

    def leave(self) -> None:
        """Let another thread compute."""
        if self._mine.held:
            self._free.release()
            self._mine.held = False

    @contextmanager
    def left(self) -> Iterator[None]:
        """Give up the turn inside the context. This has no effect in a thread that never called `take`."""
        if not hasattr(self._mine, "held"):
            yield
            return
        self.leave()
        try:
            yield
        finally:
            self.take()


class LoopbackWorld:
    """The state that the threads share: a mailbox for each ordered pair of ranks, and a board for collectives."""

    def __init__(self, size: int, timeout: float = 60.0) -> None:
        self.size = size
        self.timeout = timeout
        self._mailboxes: dict[tuple[int, int, int], queue.Queue[Any]] = {}
        self._lock = threading.Lock()
        self.board: list[Any] = [None] * size
        self.barrier = threading.Barrier(size, timeout=timeout)
        self.aborted = False
        self.turns = Turns()
        self.name = uuid.uuid4().hex[:12]

    def mailbox(self, channel: int, sender: int, receiver: int) -> queue.Queue[Any]:
        """Return the queue of messages from one rank to another on a channel."""
        with self._lock:
            box = self._mailboxes.get((channel, sender, receiver))
            if box is None:
                box = self._mailboxes[channel, sender, receiver] = queue.Queue()
                if self.aborted:
                    box.put(_ABORT)
            return box

    def abort(self) -> None:
        """Wake every waiting thread with an error, after a rank has failed."""
        with self._lock:
            self.aborted = True
            mailboxes = list(self._mailboxes.values())
        self.barrier.abort()
        for mailbox in mailboxes:
            mailbox.put(_ABORT)


class LoopbackTransport:
    """One thread's transport in a `LoopbackWorld`, by default a world of one rank.

    `timeout` is in seconds and is capped by the world's. The first collective uses the world's timeout, because a rank
    may arrive late.
    """

    def __init__(
        self, world: LoopbackWorld | None = None, rank: int = 0, channel: int = 0, timeout: float = math.inf
    ) -> None:
        self.world = world if world is not None else LoopbackWorld(1)
        self.rank, self.channel = rank, channel
        self.size = self.world.size
        self.session = f"{self.world.name}-{channel}"  # see `DistributedTransport`
        self._channels = channel
        self.timeout, self._have_met = min(timeout, self.world.timeout), False

    def of_its_own(self, timeout: float = math.inf) -> LoopbackTransport:
        """Return a transport to the same ranks on a new channel. All ranks must call this in the same order."""
        self._channels += 1
        return LoopbackTransport(self.world, self.rank, self._channels, timeout)

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> LoopbackPending:
        for peer, buffer in sends.items():
            self.world.mailbox(self.channel, self.rank, peer).put(buffer.clone())
        sent = {peer: buffer.nbytes for peer, buffer in sends.items()}
        return LoopbackPending(self, sent, receives, round)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        if self.size == 1:
            return 0
        what = f"average {sum(t.numel() for t in tensors)} numbers"
        copies = self._exchange(what, [t.detach().clone() for t in tensors])
        for rows in zip(*copies, tensors, strict=True):
            *values, target = rows
            target.detach().copy_(torch.stack(values).sum(0).div_(self.size))
        return sum(ring_all_reduce_bytes(t.nbytes, self.size) for t in tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        values = [t.detach().clone() for t in tensors] if self.rank == source else None
        first = self._exchange(f"broadcast {len(tensors)} tensors", values)[source]
        for target, value in zip(tensors, first, strict=True):
            target.detach().copy_(value)

    def gather[Item](self, item: Item) -> list[Item]:
        return self._exchange("compare notes", item)

    def close(self) -> None:
        """Do nothing, since the world is owned by its creator."""

    def _exchange(self, what: str, item: Any) -> list[Any]:
        """All-gather items through the board. The second barrier keeps a rank from reading the next call's items."""
        world = self.world
        world.board[self.rank] = what, item
        limit, self._have_met = self.timeout if self._have_met else world.timeout, True
        try:
            with world.turns.left():
                world.barrier.wait(limit)
        except threading.BrokenBarrierError:
            why = "another rank failed" if world.aborted else f"a rank did not join within {limit:g} s"
            raise PeerLost(f"rank {self.rank}: a collective failed: {why}", rank=None, round=-1) from None
        calls, items = zip(*world.board, strict=True)
        # A rank that fails on what it has read breaks this barrier, but the others already have their items.
        with suppress(threading.BrokenBarrierError), world.turns.left():
            world.barrier.wait()
        for rank, call in enumerate(calls):
            if call != what:
                raise PeerLost(
                    f"rank {self.rank}: the ranks are out of step: this one wants to {what}, rank {rank} to {call}; "
                    "call skip_step() if a worker skips a step",
                    rank=rank,
                    round=-1,
                )
        return list(items)


class LoopbackPending:
    """Pending receives, which `wait` takes from the mailboxes."""

    def __init__(
        self, transport: LoopbackTransport, sent: dict[int, int], receives: Mapping[int, Tensor], round: int
    ) -> None:
        self.transport, self.sent, self.receives, self.round = transport, sent, receives, round

    def wait(self) -> Traffic:
        traffic = Traffic(sent=self.sent)
        if not self.receives:  # a thread that never waits would starve the others
            with self.transport.world.turns.left():
                time.sleep(1e-4)
        for peer, buffer in self.receives.items():
            began = time.perf_counter()
            message = self._take(peer)
            traffic.wait_seconds[peer] = time.perf_counter() - began
            traffic.received[peer] = message.nbytes
            if message.numel() > buffer.numel():
                raise PeerLost(
                    f"rank {self.transport.rank}: the message of rank {peer} in round {self.round} has "
                    f"{message.numel()} bytes, expected {buffer.numel()}",
                    rank=peer,
                    round=self.round,
                )
            buffer[: message.numel()].copy_(message)  # a shorter message fills a prefix, as between processes
        return traffic

    def _take(self, peer: int) -> Tensor:
        world, rank, limit = self.transport.world, self.transport.rank, self.transport.timeout
        try:
            with world.turns.left():
                message = world.mailbox(self.transport.channel, peer, rank).get(timeout=limit)
        except queue.Empty:
            message = None
        if message is None or message is _ABORT:
            why = "a rank failed" if message is _ABORT else f"waited {limit:g} s"
            raise PeerLost(
                f"rank {rank}: no message from rank {peer} in round {self.round} ({why})",
                rank=peer,
                round=self.round,
            )
        return message
