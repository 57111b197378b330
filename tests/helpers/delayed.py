"""A slow network on a simulated clock, so that measured waits do not depend on the machine's load."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any
from unittest import mock

from torch import Tensor

from decent_opt.communication import Pending, Traffic, Transport

TIMEOUT = 60.0  # real seconds, which pass only if a test fails


class Delayed:
    """A transport whose messages arrive `delay` simulated seconds after they were posted.

    Inside `clock()`, time passes in two ways only: the training thread calls `compute`, or it is blocked by a message
    that has not arrived, either directly or through the message thread. Everything else takes no time.
    """

    def __init__(self, inner: Transport, delay: float) -> None:
        self.inner = inner
        self.delay = delay
        self.rank = inner.rank
        self.size = inner.size
        self._now = 0.0
        self._training_thread = threading.current_thread()
        self._changed = threading.Condition()
        self._awaited: Future[Any] | None = None  # what the training thread is blocked on
        self._arrival = 0.0  # of the last message that a thread began to wait for

    @contextmanager
    def clock(self) -> Iterator[None]:
        """Replace `time.perf_counter` by the simulated clock. This affects the whole process."""
        plain_result = Future.result

        def now() -> float:
            return self._now

        def result(future: Future[Any], timeout: float | None = None) -> Any:
            if threading.current_thread() is self._training_thread:
                self._awaited = future
                self._notify()
            return plain_result(future, timeout)

        with mock.patch.object(time, "perf_counter", now), mock.patch.object(Future, "result", result):
            yield

    def compute(self, seconds: float) -> None:
        """Let time pass as in a step on an accelerator, during which the message thread is free to run."""
        self._let_message_thread_run()
        self._now += seconds
        self._notify()
        self._let_message_thread_run()

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Pending:
        pending = self.inner.post(sends, receives, round)
        arrival = self._now + self.delay
        wait_until = self._wait_until

        class Late:
            def wait(self) -> Traffic:
                late = wait_until(arrival)
                traffic = pending.wait()
                peer = next(iter(traffic.wait_seconds))
                traffic.wait_seconds[peer] += late
                return traffic

        return Late()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def _wait_until(self, arrival: float) -> float:
        """Block the calling thread until a simulated time, and return how long that took."""

        def blocks_training() -> bool:
            # The message thread runs its calls in order, so an unfinished one is this call or a later one.
            is_awaited = self._awaited is not None and not self._awaited.done()
            return is_awaited or threading.current_thread() is self._training_thread

        with self._changed:
            began = self._now
            self._arrival = arrival
            self._changed.notify_all()
            assert self._changed.wait_for(lambda: self._now >= arrival or blocks_training(), TIMEOUT)
            self._now = max(self._now, arrival)
            return max(0.0, arrival - began)

    def _let_message_thread_run(self) -> None:
        """Wait until the message thread is idle, or waits for a message that has not arrived."""
        idle = self.message_thread(int)
        idle.add_done_callback(self._notify)
        with self._changed:
            assert self._changed.wait_for(lambda: idle.done() or self._arrival > self._now, TIMEOUT)

    def _notify(self, *_: object) -> None:
        with self._changed:
            self._changed.notify_all()
