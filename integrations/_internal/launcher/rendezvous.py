"""Find out whether all ranks of an unmodified script have reached the same point, without starting a collective.

Under DDP, one rank may evaluate, save or read a norm on its own, so a patch cannot simply start a collective there.
Each rank instead publishes its `Position` in torch's store. A rank at such a point waits until all others have arrived
too, or until one of them has moved past it. A thread publishes the position of a rank that is training, so that steps
never wait for the store.

The same positions reveal ranks that have taken different numbers of steps, which would otherwise wait for each other
until the timeout. A rank that has skipped a step finds in them what it has missed (`skips.py`).
"""

from __future__ import annotations

import atexit
import json
import os
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from enum import IntEnum
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d

from decent_opt._compile import untraced
from decent_opt._debug import debug
from decent_opt.communication import DistributedTransport, Transport, time_limit
from decent_opt.communication.collective_count import count_collectives, start_counting
from decent_opt.communication.groups import GROUP_DESCRIPTION
from decent_opt.communication.watchdog import with_store_timeout
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.integrations._internal.launcher_state import script

PUBLISH_SECONDS = 0.1  # The interval at which the thread publishes a position that has changed.
STALL_SECONDS = 5.0  # How long a rank must stand still before the thread checks for a deadlock.
CHECK_SECONDS = 30.0  # After this, a barrier waits in a collective instead, which also notices a peer that has died.
HISTORY = 32  # The number of changes in the steps' counts that a rank publishes.

# What a rank counts between two steps.
PASSES = "passes"
FIRST_PASSES = "passes after zero_grad"
COLLECTIVES = "collectives"
BARRIERS = "barriers"
NORMS = "norms"
STAGES = "stages"

_ADVICE = (
    "With local steps, losses, gradients and metrics differ between ranks, so a condition on them can skip a step or "
    "stop training on one rank only. Decide on a value that you have all-reduced, or on the norm that clip_grad_norm_ "
    "returns, or run with --config allreduce."
)


class Point(IntEnum):
    """What a rank is waiting for. If ranks are at different points, those at the lower one continue on their own."""

    NONE = 0
    NORM = 1
    METRIC = 2
    AVERAGE = 3
    SAVE = 4
    BARRIER = 5


@dataclass(frozen=True)
class Position:
    """The progress of one rank through its script.

    Attributes:
        steps: The number of optimizer steps that it has begun.
        recent: The number of collectives, in any group of the script, that it has started since its last step.
        total: The number of collectives over all ranks that it has started since local steps began.
        point: The `Point` at which it is waiting.
        declined: The points at which it has stopped waiting since its last step.
        ended: Whether its script has ended.
        counts: What it has counted since its last step.
        history: The counts that preceded its last steps, each with the first of a run of steps that had them.
    """

    steps: int
    recent: int
    total: int
    point: int = Point.NONE
    declined: list[int] = field(default_factory=list)
    ended: bool = False
    counts: dict[str, int] = field(default_factory=dict)
    history: list[tuple[int, dict[str, int]]] = field(default_factory=list)

    def counts_before(self, step: int) -> Counter[str]:
        """Return what the rank has counted so far between a step and the previous one."""
        if step > self.steps:
            return Counter(self.counts if step == self.steps + 1 else {})
        return _look_up(self.history, step)

    @property
    def progress(self) -> tuple[int, int]:
        """A value that grows as the script runs, and is equal on ranks that are at the same point."""
        return self.steps, self.recent


class Rendezvous:
    """The positions of all ranks, and a process group for scalars. Construction is a collective call.

    The group has connections of its own, so scalars do not queue behind the messages of a round.

    Args:
        ignored: The workers' transports. Their messages are sent in the background, and do not mark progress.
        device: Where the gradients' norms are summed.
    """

    def __init__(self, ignored: Sequence[Transport], device: torch.device) -> None:
        own_groups = [transport.group for transport in ignored if isinstance(transport, DistributedTransport)]
        self._world = WeakSet([dist.group.WORLD])
        self._first_groups = WeakSet(group for group in distributed_c10d._world.pg_map if group not in own_groups)
        self._is_on_gloo = "gloo" in dist.get_backend_config()
        self._transport = DistributedTransport(None, time_limit() or dist.default_pg_timeout.total_seconds())
        self.rank = self._transport.rank
        self.size = self._transport.size
        prefix = f"{self._transport.group.group_name} positions"
        self._store = dist.PrefixStore(prefix, distributed_c10d._get_default_store())
        self._counting = threading.Lock()  # Never held while waiting for the store, because each step takes it.
        self._publishing = threading.Lock()
        self._closed = threading.Event()
        self._has_ended = False
        self.steps = 0
        self.counts: Counter[str] = Counter()
        self._history: list[tuple[int, dict[str, int]]] = []
        self._skipped = -1  # the last step that `catch_up` has taken
        self._device = device
        self._sums = 0
        self._before_step = _count_from_here(self._groups)
        self._before_start = _collectives(self._world)
        self._point = Point.NONE
        self._declined: list[int] = []
        self._last_sum: Any = None
        self._published: Position | None = None
        self._publish()
        self._confirm()
        self._thread = threading.Thread(target=self._watch, daemon=True, name="decent_opt positions")
        self._thread.start()
        atexit.register(self._end)

    @property
    def _groups(self) -> WeakSet[Any]:
        """The process groups whose collectives mark progress, including those that the script creates later."""
        groups = list(distributed_c10d._world.pg_map)
        return self._first_groups | WeakSet(group for group in groups if group.group_desc != GROUP_DESCRIPTION)

    @property
    def is_waiting(self) -> bool:
        """Whether this rank waits at a point, or its script has ended."""
        return self._point != Point.NONE or self._has_ended

    @untraced
    def count_step(self) -> None:
        """Record that this rank begins an optimizer step."""
        with self._counting:
            self.steps += 1
            self._before_step = _count_from_here(self._groups) + self._sums
            self._declined = []
            if not self._history or self._history[-1][1] != self.counts:
                self._history = [*self._history, (self.steps, dict(self.counts))][-HISTORY:]
            self.counts = Counter()

    def count(self, *kinds: str) -> None:
        """Record an event between two steps."""
        with self._counting:
            self.counts.update(kinds)

    def catch_up(self, kinds: Sequence[str], skip_step: Callable[[], None]) -> bool:
        """Call `skip_step` and return True if another rank has stepped before the event that was just counted."""

        def includes_event(counts: Counter[str]) -> bool:
            return any(counts[kind] >= self.counts[kind] for kind in kinds)

        def poll() -> Iterator[tuple[Position, list[Position]]]:
            with suppress(dist.DistError):  # At `destroy_process_group`, the store's host may already have ended.
                yield from self._poll(Point.NONE, CHECK_SECONDS)

        if all(includes_event(_look_up(self._history, self.steps - age)) for age in (0, 1)):
            return False
        for own, positions in poll():
            is_decided = True
            for other in positions:
                counts = other.counts_before(own.steps + 1)
                if includes_event(counts) or (other.steps > own.steps and not counts):  # The latter are forgotten.
                    continue
                if counts[STAGES] > self.counts[STAGES]:
                    self.fail(f"All ranks must take a new optimizer's first step, but rank {self.rank} skipped it.")
                while self.counts[NORMS] < counts[NORMS]:  # This rank has skipped the clipping too.
                    self.count(NORMS)
                    self.start_sum_(torch.zeros(1, dtype=torch.float64, device=self._device))
                if other.steps > own.steps:
                    later = self.counts - counts
                    self.counts = counts
                    debug("vote: another rank has taken step %d, which this one has skipped", own.steps + 1)
                    skip_step()
                    self.counts = later
                    self._skipped = self.steps
                    return True
                if other.steps == own.steps and other.point == Point.NORM:
                    self._declined = [*{*self._declined, Point.NORM}]
                is_waiting = other.steps == own.steps and other.point > Point.NORM
                is_decided &= other.ended or is_waiting or counts[COLLECTIVES] > self.counts[COLLECTIVES]
            if is_decided:
                break
        return False

    def start_sum_(self, value: Tensor) -> Callable[[], Tensor]:
        """Start to sum a tensor over all ranks, and return a function that waits for the sum and returns it.

        With NCCL that function makes the current stream wait, not the host.
        """
        self._sums += 1
        work: Any = dist.all_reduce(value, group=self._transport.group, async_op=True)
        self._last_sum = work

        def wait() -> Tensor:
            work.wait()
            return value

        return wait

    def gather[Item](self, item: Item) -> list[Item]:
        """Return the item of each rank, after all have arrived at a point."""
        return self._transport.gather(item)

    def all_arrive(self, point: Point) -> bool:
        """Return whether all ranks come to this point. The answer is the same on those that do.

        Raises:
            PeerLost: If a rank neither arrives nor moves on within the timeout.
        """
        debug("vote on reaching %s after step %d", point.name, self.steps)
        for own, positions in self._poll(point, self._transport.timeout):
            if any(_has_passed(other, own) for other in positions):
                self._declined = [*{*self._declined, point}]
                self._leave()
                return False
            if all(_has_arrived(other, own) for other in positions):
                self._confirm()
                return True
        raise PeerLost(
            f"Rank {self.rank} timed out, because the other ranks made no progress for {self._transport.timeout:g} s.",
            rank=None,
            round=-1,
        )

    def barrier(self) -> bool:
        """Wait at a point that all ranks must reach after the same step. Return False if some wait to read instead.

        Raises:
            Disagreement: If another rank has taken more steps.
        """
        for own, positions in self._poll(Point.BARRIER, CHECK_SECONDS):
            for rank, other in enumerate(positions):
                # A rank that has left its loop has made up for one step, after which the others may wait for it.
                is_in_collective = other.counts_before(own.steps + 1)[COLLECTIVES] > self.counts[COLLECTIVES]
                if other.steps > own.steps or (is_in_collective and self._skipped == own.steps):
                    self.fail(self._describe_lag(rank, "a barrier or the end of an epoch"))
            if all(
                (other.point, other.steps) == (own.point, own.steps) or _has_arrived(own, other) for other in positions
            ):
                break
        return self._confirm() == self.size

    def wait_for_end(self) -> None:
        """Tell the other ranks that this script has ended, and wait until theirs have, or until one needs this rank."""
        self._has_ended = True
        with suppress(dist.DistError, Disagreement):  # The store's host may have ended.
            for own, positions in self._poll(Point.NONE, self._transport.timeout):
                running = [other for other in positions if not other.ended]
                if not running or any(_needs(other, own) for other in running):
                    return

    def fail(self, message: str) -> None:
        """Raise `Disagreement` here, and on every rank that waits at a point."""
        self._store.set("error", message)
        raise Disagreement(message)

    def close(self) -> None:
        """Stop the thread and release the process group. This is a collective call."""
        self._end()
        atexit.unregister(self._end)
        self._transport.close()

    def _poll(self, point: Point, seconds: float) -> Iterator[tuple[Position, list[Position]]]:
        """Announce a point, and repeatedly yield this rank's position and those of all ranks."""
        self._point = point
        own = self._publish()
        began = time.monotonic()
        while (waited := time.monotonic() - began) < seconds:
            if self._store.check(["error"]):
                raise Disagreement(self._store.get("error").decode())
            yield own, self._read()
            time.sleep(min(0.001 + waited / 10, PUBLISH_SECONDS))

    def _confirm(self) -> int:
        """Leave a point together, so that all have read each position. Return how many ranks were at a barrier."""
        at_barrier = self.start_sum_(torch.tensor([self._point == Point.BARRIER], dtype=torch.float64))()
        self._leave()
        return int(at_barrier)

    def _leave(self) -> None:
        self._point = Point.NONE
        self._publish()

    def _read(self) -> list[Position]:
        return [Position(**json.loads(text)) for text in self._store.multi_get(list(map(str, range(self.size))))]

    def _publish(self) -> Position:
        """Write this rank's position if it has changed, and return it. It stays as it is while the rank waits."""
        with self._publishing:
            if self._published is not None and self._published.point == self._point != Point.NONE:
                return self._published
            with self._counting:
                recent = _collectives(self._groups) + self._sums - self._before_step
                total = _collectives(self._world) + self._sums - self._before_start
                ended = self._has_ended or not dist.is_initialized()
                position = Position(
                    self.steps, recent, total, self._point, self._declined, ended, dict(self.counts), self._history
                )
            if position != self._published:
                self._store.set(str(self.rank), json.dumps(asdict(position)))
                self._published = position
            return position

    def _watch(self) -> None:
        """Publish this rank's position, and check for a deadlock whenever it has not changed for a while."""
        last = None
        stalls = 0
        since = time.monotonic()
        with suppress(dist.DistError):  # The store is gone, because its host has ended.
            while not self._closed.wait(PUBLISH_SECONDS) and not (own := self._publish()).ended:
                if own != last:
                    last = own
                    stalls = 0
                    since = time.monotonic()
                elif time.monotonic() - since > STALL_SECONDS:
                    since = time.monotonic()
                    self._exit_if_deadlocked(own)
                    stalls += 1
                    if stalls * STALL_SECONDS >= CHECK_SECONDS:
                        self._decline_reads(own)

    def _decline_reads(self, own: Position) -> None:
        """Let ranks that wait for this one read alone. It may be waiting for them, for example by polling a file."""
        is_awaited = any((other.steps, other.point) == (own.steps, Point.AVERAGE) for other in self._read())
        with self._publishing:
            if is_awaited and self._point == Point.NONE and any(reads.lone for reads in list(script.reads)):
                self._declined = [*{*self._declined, Point.AVERAGE}]

    def _exit_if_deadlocked(self, own: Position) -> None:
        """End the process if it waits in a collective that another rank will only join after a further step.

        That step needs this rank's message. No exception can interrupt the script's wait.
        """
        # gloo also counts point-to-point messages, so its counters alone do not prove that this rank is waiting.
        if own.point != Point.NONE or (self._is_on_gloo and not any(map(_is_in_collective, script.threads))):
            return
        for rank, other in enumerate(self._read()):
            if other.steps > own.steps and other.total < own.total:
                print(f"decent-opt: {self._describe_lag(rank, 'a collective')}", file=sys.stderr, flush=True)
                os._exit(1)

    def _describe_lag(self, ahead: int, where: str) -> str:
        return (
            f"All ranks must call optimizer.step() equally often, but rank {self.rank} has reached {where} after fewer "
            f"steps than rank {ahead}. {_ADVICE}"
        )

    def _end(self) -> None:
        """Tell the other ranks not to wait for this one, and let the last sum finish before the interpreter does."""
        self._has_ended = True
        self._closed.set()
        self._thread.join(STALL_SECONDS)
        with_store_timeout(self._leave, STALL_SECONDS)
        deadline = time.monotonic() + STALL_SECONDS
        while not self._last_sum.is_completed() and time.monotonic() < deadline:
            time.sleep(0.01)


def _look_up(history: list[tuple[int, dict[str, int]]], step: int) -> Counter[str]:
    return Counter(next((counts for first, counts in reversed(history) if first <= step), {}))


def _has_arrived(other: Position, own: Position) -> bool:
    if (own.point, other.point) == (Point.AVERAGE, Point.BARRIER):  # Replicas are averaged at a barrier, too.
        return other.steps == own.steps and other.counts.get(COLLECTIVES) == own.counts.get(COLLECTIVES)
    return other.point == own.point and other.progress == own.progress


def _has_passed(other: Position, own: Position) -> bool:
    if other.ended or (other.steps == own.steps and own.point in other.declined):
        return True
    return not _has_arrived(other, own) and (other.progress, other.point) > (own.progress, own.point)


def _needs(other: Position, own: Position) -> bool:
    return other.steps > own.steps or other.total > own.total or other.point == Point.BARRIER


def count_script_collectives() -> int:
    """Return the number of collectives that this rank has started in the script's process groups."""
    return _count_from_here([one for one in distributed_c10d._world.pg_map if one.group_desc != GROUP_DESCRIPTION])


def _count_from_here(groups: Collection[Any]) -> int:
    """Return `_collectives`, and include new groups from now on. All ranks must be at the same point."""
    for group in groups:
        start_counting(group)
    return _collectives(groups)


def _collectives(groups: Collection[Any]) -> int:
    """Return the number of collectives that this rank has started in these process groups."""
    return sum(map(count_collectives, groups))


def _is_in_collective(thread: threading.Thread) -> bool:
    if (top := sys._current_frames().get(thread.ident or 0)) is None:
        return False
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(top)]
    # A functional collective waits inside an operator.
    return modules[0] in (distributed_c10d.__name__, __name__) or "torch.distributed._functional_collectives" in modules
