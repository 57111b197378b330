"""Tools for detecting and diagnosing stalled communication.

`alarm` runs a callback if a block of code takes too long. A single thread watches all blocks, because starting a thread
for each would slow down rounds.

`StatusBoard` publishes each rank's status in torch's store, so that a rank whose wait has failed can find the cause.
The failure itself names only one peer, which may be alive but out of step, or may have exited after losing another.
"""

from __future__ import annotations

import json
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass

import torch.distributed as dist

_STORE_TIMEOUT = 1.0  # timeout in seconds for store operations, since the store's host may be the lost one
_POLL_SECONDS = _STORE_TIMEOUT / 20  # interval between reads of the store


@contextmanager
def alarm(seconds: float, call: Callable[[], object]) -> Iterator[None]:
    """Run `call` in a separate thread if the `with` block has not finished after `seconds`."""
    block = object()
    set_alarm(block, seconds, call)
    try:
        yield
    finally:
        cancel_alarm(block)


def set_alarm(key: object, seconds: float, call: Callable[[], object]) -> None:
    """Run `call` in a separate thread after `seconds`. This replaces an earlier alarm with the same key."""
    _watch.add(key, time.monotonic() + min(seconds, threading.TIMEOUT_MAX / 2), call)


def cancel_alarm(key: object) -> None:
    """Cancel the alarm with this key, if it is still set."""
    _watch.remove(key)


def with_store_timeout[Result](operation: Callable[[], Result], seconds: float = _STORE_TIMEOUT) -> Result | None:
    """Run a store operation and return its result, or None if it fails or times out.

    The operation runs in a thread, because a store whose host is suspended never responds. Even one that needs no
    answer would then wait behind another thread's, since a connection serves one at a time.
    """
    results: list[Result] = []

    def call() -> None:
        with suppress(RuntimeError, ValueError):  # The store or the world is gone.
            results.append(operation())

    thread = threading.Thread(target=call, daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Python 3.12.0 to 3.12.2 start no thread in an exit handler.
        call()
    else:
        thread.join(seconds)
    return results[0] if results else None


@dataclass(frozen=True)
class RankStatus:
    """The progress of one rank.

    Attributes:
        steps: the number of completed steps.
        rounds: the number of completed rounds.
        lost: the peer that the rank lost, or None while it is still waiting.
        in_round: the round in which it lost the peer.
    """

    steps: int
    rounds: int
    lost: int | None = None
    in_round: int = -1


class StatusBoard:
    """The status of each rank in a group, kept in a store.

    Args:
        store: a store that all ranks can reach.
        rank: this worker's rank.
    """

    def __init__(self, store: dist.Store, rank: int) -> None:
        self._store = store
        self._rank = rank

    def write(self, status: RankStatus) -> None:
        """Replace this rank's status."""
        with_store_timeout(lambda: self._store.set(str(self._rank), json.dumps(asdict(status))))

    def last_status(self, rank: int) -> RankStatus | None:
        """Return another rank's status, or None if it has not written one.

        A rank that is still waiting is given a moment to report which peer it lost.
        """

        def poll() -> RankStatus | None:
            until = time.monotonic() + _STORE_TIMEOUT / 2
            while (status := self._read(rank)) and status.lost is None and time.monotonic() < until:
                time.sleep(_POLL_SECONDS)
            return status

        return with_store_timeout(poll)

    def listen(self, ranks: Sequence[int]) -> dict[int, RankStatus]:
        """Collect the status of other ranks shortly after a loss that all of them notice at the same time.

        Returns as soon as a rank reports a lost peer, or after half the store timeout if at most one rank is silent.
        """
        found: dict[int, RankStatus] = {}

        def poll() -> None:
            began = time.monotonic()
            while (spent := time.monotonic() - began) < _STORE_TIMEOUT:
                found.update({rank: status for rank in ranks if (status := self._read(rank))})
                if any(status.lost is not None for status in found.values()):
                    return
                if len(found) >= len(ranks) - 1 and spent > _STORE_TIMEOUT / 2:
                    return
                time.sleep(_POLL_SECONDS)

        with_store_timeout(poll)
        return dict(found)

    def _read(self, rank: int) -> RankStatus | None:
        key = str(rank)
        return RankStatus(**json.loads(self._store.get(key))) if self._store.check([key]) else None


class _Watch:
    """Deadlines served by one thread, which sleeps until the earliest and exits when no block is left to watch."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.changed = threading.Condition()
        self.due: dict[object, tuple[float, Callable[[], object]]] = {}
        self.wakes_at = math.inf  # infinite while no thread is running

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
                    threading.Thread(target=self.due.pop(block)[1], daemon=True).start()  # the callback may block
                self.wakes_at = min((when for when, _ in self.due.values()), default=math.inf)
                if not self.due:
                    return


_watch = _Watch()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watch.reset)  # a forked child has no thread and may inherit a held lock
