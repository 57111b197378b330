"""Makes a call if a block takes too long. One thread watches all blocks: to start one for each would slow rounds.

The ranks' status in torch's store, by which a rank whose wait has failed finds out why.

The failed wait names one peer only. That peer may be alive and out of step, or may have left because it lost another.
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
from typing import TypeVar

import torch.distributed as dist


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


_Result = TypeVar("_Result")
_PATIENCE = 1.0  # seconds: the store's host may be the one that is gone


@dataclass(frozen=True)
class RankStatus:
    """How far a rank is.

    Attributes:
        steps, rounds: that it has finished.
        lost, in_round: the peer that it lost, and when; None as long as it waits.
    """

    steps: int
    rounds: int
    lost: int | None = None
    in_round: int = -1


class StatusBoard:
    """The status of each rank of one group.

    Args:
        store: that all of them reach.
        rank: of this worker.
    """

    def __init__(self, store: dist.Store, rank: int) -> None:
        self._store, self._rank = store, rank

    def write(self, status: RankStatus) -> None:
        """Replace this rank's status."""
        self._within_patience(lambda: self._store.set(str(self._rank), json.dumps(asdict(status))))

    def last_status(self, rank: int) -> RankStatus | None:
        """Another rank's status, if it has written any. One that still waits gets a moment to write whom it lost."""

        def ask() -> RankStatus | None:
            until = time.monotonic() + _PATIENCE / 2
            while (status := self._read(rank)) and status.lost is None and time.monotonic() < until:
                time.sleep(_PATIENCE / 20)
            return status

        return self._within_patience(ask)

    def listen(self, ranks: Sequence[int]) -> dict[int, RankStatus]:
        """The status of other ranks, shortly after a loss that all notice at the same time.

        Returns when one of them names whom it lost; else after half the time if only one has written nothing.
        """
        found: dict[int, RankStatus] = {}

        def hear() -> None:
            began = time.monotonic()
            while (spent := time.monotonic() - began) < _PATIENCE:
                found.update({rank: status for rank in ranks if (status := self._read(rank))})
                if any(status.lost is not None for status in found.values()):
                    return
                if len(found) >= len(ranks) - 1 and spent > _PATIENCE / 2:
                    return
                time.sleep(_PATIENCE / 20)

        self._within_patience(hear)
        return dict(found)

    def _read(self, rank: int) -> RankStatus | None:
        key = str(rank)
        return RankStatus(**json.loads(self._store.get(key))) if self._store.check([key]) else None

    def _within_patience(self, ask: Callable[[], _Result]) -> _Result | None:
        """In a thread, because a store whose host was stopped never answers."""
        answers: list[_Result] = []

        def call() -> None:
            with suppress(RuntimeError):  # the store is gone
                answers.append(ask())

        thread = threading.Thread(target=call, daemon=True)
        thread.start()
        thread.join(_PATIENCE)
        return answers[0] if answers else None
