"""The two routes for block-sparse gradients: an all-gather, or a server that broadcasts the sum.

Each worker contributes the values of its selected blocks, and S is their sum. Both routes are asynchronous. No callback
waits for a collective, because gloo runs callbacks on two threads, which would deadlock.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.communication import time_limit
from decent_opt.communication.groups import PATIENCE, new_group
from decent_opt.integrations._internal.ddp.bucket_layout import unwrap
from decent_opt.integrations._internal.ddp.hook_state import all_gather
from decent_opt.monitoring.ranges import phase

HEADER = 8  # Bytes before the values, in both directions: the step as int64.
OUT_OF_STEP = -1  # Sent in place of the step when the server could not sum the messages.
Gradient = torch.futures.Future[Tensor]


class Exchange(Protocol):
    """The exchange of one bucket, as a route sees it."""

    rank: int
    size: int
    step: int
    v: Tensor

    def sum(self, messages: Tensor) -> Tensor:
        """Return the sum S, of shape (numel,), of all workers' messages, of shape (n, length)."""
        ...

    def gradient(self, total: Tensor) -> Tensor:
        """Return the bucket, filled with the gradient that is computed from the sum S."""
        ...

    def check_steps(self, steps: Tensor) -> None:
        """Raise an error unless all messages belong to this step."""
        ...


class Route(Protocol):
    """A communication pattern that turns the workers' messages into a gradient."""

    def start(self, exchange: Exchange, message: Tensor) -> tuple[Gradient, int, int]:
        """Start an exchange and return the gradient's future, the bytes sent and the bytes received."""
        ...


class ThroughAll:
    """All-gather route, in which each worker sends and receives n - 1 messages."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        self.group = group

    def start(self, exchange: Exchange, message: Tensor) -> tuple[Gradient, int, int]:
        """Start the all-gather; see `Route.start`."""
        gathered = message.new_empty(exchange.size * message.numel())
        work = all_gather(gathered, message, group=self.group, async_op=True)

        def finish(future: torch.futures.Future[Any]) -> Tensor:
            future.wait()  # Already complete; this only raises errors.
            with phase("decode"), torch.no_grad():
                return exchange.gradient(exchange.sum(gathered.view(exchange.size, -1)))

        total = message.nbytes * (exchange.size - 1)
        return work.get_future().then(finish), total, total


class ThroughServer:
    """Server route, in which rank 0 gathers the messages and broadcasts their sum S.

    Every other worker sends one message and receives S. Each direction has its own process group, because collectives
    are matched by their order on a group, and the server issues its broadcasts later than the other ranks do,
    interleaved with the gathers.
    """

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        timeout = time_limit(group) or PATIENCE  # Use the same timeout as DDP.
        self.up = new_group(group, timeout)
        self.down = new_group(group, timeout)
        self._sequencer = _Sequencer()

    def start(self, exchange: Exchange, message: Tensor) -> tuple[Gradient, int, int]:
        """Start the gather and the broadcast; see `Route.start`."""
        answer = message.new_zeros(HEADER + exchange.v.nbytes)
        others = exchange.size - 1
        if exchange.rank == 0:
            return self._serve(exchange, message, answer), answer.nbytes * others, message.nbytes * others
        sending = dist.gather(message, None, group=self.up, group_dst=0, async_op=True)
        return self._receive(exchange, answer, sending), message.nbytes, answer.nbytes

    def _receive(self, exchange: Exchange, answer: Tensor, *alive: object) -> Gradient:
        """Start the broadcast of S and return the future of the gradient that is computed from it."""
        work = dist.broadcast(answer, group=self.down, group_src=0, async_op=True)

        def finish(future: torch.futures.Future[Any], alive: object = (work, *alive)) -> Tensor:
            future.wait()
            use_stream(answer)
            exchange.check_steps(answer[:HEADER].view(torch.int64))
            with phase("decode"), torch.no_grad():
                return exchange.gradient(answer[HEADER:].view(exchange.v.dtype))

        gradient: Gradient = work.get_future().then(finish)
        return gradient

    def _serve(self, exchange: Exchange, message: Tensor, answer: Tensor) -> Gradient:
        """Gather the messages on rank 0, then sum them and broadcast S in bucket order."""
        gathered = message.new_empty(exchange.size * message.numel())
        rows = list(gathered.view(exchange.size, -1).unbind())
        work = dist.gather(message, rows, group=self.up, group_dst=0, async_op=True)
        devices: list[int | str | torch.device] = [message.device] if message.is_cuda else []
        outcome: torch.futures.Future[Tensor | Exception] = torch.futures.Future(devices=devices)
        number = self._sequencer.number()

        def broadcast_sum() -> None:
            try:
                self._receive(exchange, answer, work).add_done_callback(lambda done: _settle(outcome, done.value))
            except Exception as error:
                _settle(outcome, error)

        def on_gathered(future: torch.futures.Future[Any]) -> None:
            try:
                future.wait()
                use_stream(answer)
                answer[:HEADER].view(torch.int64).fill_(OUT_OF_STEP)  # The other ranks see this if the sum raises.
                with phase("decode"), torch.no_grad():
                    answer[HEADER:].view(exchange.v.dtype).copy_(exchange.sum(gathered.view(exchange.size, -1)))
                answer[:HEADER].view(torch.int64).fill_(exchange.step)
            except Exception as error:
                _settle(outcome, error)
            self._sequencer.put(number, broadcast_sum)

        work.get_future().add_done_callback(on_gathered)
        return outcome.then(unwrap)


def use_stream(*tensors: Tensor) -> None:
    """Record that the current CUDA stream uses the tensors.

    Callbacks run on a different stream from the one that allocated the tensors.
    """
    for tensor in tensors:
        if tensor.is_cuda:
            tensor.record_stream(torch.cuda.current_stream(tensor.device))


def _settle(outcome: torch.futures.Future[Tensor | Exception], value: Exception | Callable[[], Tensor]) -> None:
    """Complete a future with an error, or with what `value` returns or raises, unless it is already done."""
    if outcome.done():
        return
    try:
        outcome.set_result(value if isinstance(value, Exception) else value())
    except Exception as error:
        outcome.set_result(error)


class _Sequencer:
    """Runs actions in numbered order without blocking, each as soon as it and all earlier ones are ready.

    The server may finish gathering a later bucket first, but the other ranks expect the sums in bucket order.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ready: dict[int, Callable[[], object]] = {}
        self._numbers = 0
        self._next = 0

    def number(self) -> int:
        """Reserve and return the next sequence number."""
        self._numbers += 1
        return self._numbers - 1

    def put(self, number: int, action: Callable[[], object]) -> None:
        """Mark an action as ready, and run all ready actions that are next in order."""
        with self._lock:
            self._ready[number] = action
            while self._next in self._ready:
                self._ready.pop(self._next)()
                self._next += 1
