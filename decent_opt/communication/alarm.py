"""Makes a call if a block takes too long. One thread watches all blocks: to start one for each would slow rounds."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class _Watch:
    """Its thread sleeps until the first call is due, and ends if it finds no block open then."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.changed = threading.Condition()
        self.due: dict[object, tuple[float, Callable[[], object]]] = {}
        self.wakes_at = math.inf  # while there is no thread

    def add(self, block: object, when: float, call: Callable[[], object]) -> None:
        with self.changed:
            self.due[block] = when, call
            if self.wakes_at == math.inf:
                threading.Thread(target=self._serve, daemon=True, name="decent_opt alarm").start()
            if when < self.wakes_at:
                self.wakes_at = when
                self.changed.notify()

    def remove(self, block: object) -> None:
        with self.changed:
            self.due.pop(block, None)

    def _serve(self) -> None:
        with self.changed:
            while True:
                self.changed.wait(self.wakes_at - time.monotonic())
                for block in [block for block, (when, _) in self.due.items() if when <= time.monotonic()]:
                    threading.Thread(target=self.due.pop(block)[1], daemon=True).start()  # it may wait, too
                self.wakes_at = min((when for when, _ in self.due.values()), default=math.inf)
                if not self.due:
                    return


_watch = _Watch()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watch.reset)  # a forked process has no thread, and perhaps a lock that is held


@contextmanager
def alarm(seconds: float, call: Callable[[], object]) -> Iterator[None]:
    """Make the call, in a thread of its own, if the block has not ended after so many seconds."""
    block = object()
    _watch.add(block, time.monotonic() + min(seconds, threading.TIMEOUT_MAX / 2), call)
    try:
        yield
    finally:
        _watch.remove(block)
