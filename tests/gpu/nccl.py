"""A transport between threads that orders the fake device's streams as NCCL does, and sends host memory like gloo."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from decent_opt.communication import Traffic
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.loopback import LoopbackTransport, LoopbackWorld, Turns
from decent_opt.communication.message_thread import MessageThread
from tests.gpu.fake import device_access, host_access, inner
from tests.gpu.streams import Stream, current_stream, on_stream


class Groups:
    """The groups of a job. A rank's k-th group with some members is also the k-th one of the other members."""

    def __init__(self) -> None:
        self._worlds: dict[object, LoopbackWorld] = {}
        self._joined: Counter[object] = Counter()
        self._lock = threading.Lock()
        self._is_aborted = False

    def join(self, rank: int, members: tuple[int, ...], turns: Turns) -> LoopbackTransport:
        with self._lock:
            self._joined[rank, members] += 1
            world = self._worlds.setdefault((members, self._joined[rank, members]), LoopbackWorld(len(members)))
            world.turns = turns
            if self._is_aborted:
                world.abort()
        return LoopbackTransport(world, members.index(rank))

    def abort(self) -> None:
        with self._lock:
            self._is_aborted = True
            for world in self._worlds.values():
                world.abort()


class FakeNccl(DistributedTransport):
    """A group with its own stream, which waits for the caller's. `wait` orders the current stream, and not the host."""

    def __init__(self, loopback: LoopbackTransport, groups: Groups, members: Iterable[int]) -> None:
        self.rank = loopback.rank
        self.size = loopback.size
        self.session = loopback.session
        self.timeout = loopback.timeout
        self.in_world = list(members)
        self.message_thread = MessageThread()
        self._loopback = loopback
        self._groups = groups
        self._stream = Stream()

    def subgroup(self, members: Iterable[int]) -> FakeNccl:
        """Return a new transport between these global ranks. Only they call it."""
        members = tuple(members)
        loopback = self._groups.join(self.in_world[self.rank], members, self._loopback.world.turns)
        return FakeNccl(loopback, self._groups, members)

    def of_its_own(self, timeout: float) -> FakeNccl:
        return self.subgroup(self.in_world)

    def is_stream_ordered(self, device: torch.device) -> bool:
        return device.type != "cpu"

    def wait_up_to(self, seconds: float) -> None:
        self.timeout = seconds

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Any:
        finish = self._start("send and receive", list(sends.values()), list(receives.values()))
        outgoing = {peer: inner(buffer) for peer, buffer in sends.items()}
        incoming = {peer: inner(buffer) for peer, buffer in receives.items()}
        pending = self._loopback.post(outgoing, incoming, round)

        def wait() -> Traffic:
            traffic = pending.wait()
            finish()
            return traffic

        return SimpleNamespace(wait=wait)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        self._start("all-reduce", [], tensors)()
        return self._loopback.average_(list(map(inner, tensors)))

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        self._start("broadcast", tensors, [] if self.rank == source else tensors)()
        self._loopback.broadcast_(list(map(inner, tensors)), source)

    def gather(self, item: object) -> list[object]:
        return self._loopback.gather(item)

    def close(self) -> None:
        self.message_thread.close()

    def _start(self, name: str, reads: Sequence[Tensor], writes: Sequence[Tensor]) -> Callable[[], None]:
        """Report an operation, and return the function that waits for it. That function keeps the tensors alive."""
        host_access(name, reads, writes)
        done = None
        if any(tensor.is_cuda for tensor in (*reads, *writes)):
            self._stream.wait_stream(current_stream())
            with on_stream(self._stream):
                device_access(name, [t for t in reads if t.is_cuda], [t for t in writes if t.is_cuda])
            done = self._stream.record_event()

        def finish() -> None:
            host_access(name, reads, writes)  # gloo may use them at any time until now
            if done is not None:
                done.wait()

        return finish
