"""Compare the bytes that leave this host, as the kernel counts them, with those of decent-opt's messages.

Interfaces are never summed, because a byte passes several counters in a bond, a bridge or a tunnel. Of those that the
job may use, the one that is most often the busiest is taken. The run is judged in intervals, so that a burst, such as
the initial broadcast or a checkpoint, adds to the total but is not mistaken for the traffic of training.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import psutil

_INTERVAL_SECONDS = 1.0  # Some drivers update their counters only periodically.
_MIN_INTERVALS = 3
_IGNORED_BYTES = 100_000  # per step; barriers, packet headers and logs can exceed the messages of a tiny model
_MIN_COVERAGE = 0.75  # A counter that has less of our own bytes does not see them, as with RDMA or loopback.


class HostBytes(NamedTuple):
    """What a host has sent on an interface, and how much of that is decent-opt's."""

    interface: str
    total: int
    own: int


class Progress(NamedTuple):
    """A point in a run. `own_bytes` is what all ranks of this host have sent to other hosts through decent-opt."""

    seconds: float
    steps: int
    own_bytes: int


class HostTraffic:
    """Follows the transmit counters of some interfaces from its construction on."""

    def __init__(self, interfaces: Sequence[str], start: Progress) -> None:
        self._counters = {name: count for name, count in _read_counters().items() if name in interfaces}
        self._start = start
        self._last = start
        self._sent: Counter[str] = Counter()
        self._times_busiest: Counter[str] = Counter()
        self._foreign_intervals = 0
        self._interval: Counter[str] = Counter()  # the bytes that were read in the current interval
        self._is_paused = False

    def pause(self) -> None:
        """Leave out what the host sends until `resume`. The current interval continues afterwards."""
        self._collect()
        self._is_paused = True

    def resume(self) -> None:
        """Count the host's bytes again."""
        self._collect()
        self._is_paused = False

    def end_step(self, now: Progress) -> None:
        """Read the counters if an interval has passed. With local steps, it lasts at least until the next round."""
        if now.seconds - self._last.seconds >= _INTERVAL_SECONDS and now.own_bytes > self._last.own_bytes:
            self.read(now)

    def read(self, now: Progress) -> None:
        """Read the counters, which ends an interval."""
        self._collect()
        sent = self._interval
        self._interval = Counter()
        if not sent.total():
            return
        self._sent += sent
        if now.steps > self._last.steps:
            name, nbytes = sent.most_common(1)[0]
            self._times_busiest[name] += 1
            self._foreign_intervals += _is_mostly_foreign(nbytes, self._last, now)
        self._last = now

    def sent(self, now: Progress) -> HostBytes | None:
        """Return the bytes since construction, or None if no counter has seen decent-opt's messages."""
        self.read(now)
        if (name := self._interface) is None:
            return None
        total = self._sent[name]
        own = now.own_bytes - self._start.own_bytes
        return HostBytes(name, total, min(own, total)) if total >= _MIN_COVERAGE * own else None

    @property
    def is_mostly_foreign(self) -> bool:
        """Whether most bytes were not decent-opt's, both in total and in most intervals."""
        return self._foreign_intervals >= _MIN_INTERVALS and self.seems_mostly_foreign

    @property
    def seems_mostly_foreign(self) -> bool:
        """Whether most bytes were not decent-opt's, even if the run is too short to rule out a burst."""
        if (name := self._interface) is None:
            return False
        is_usual = 2 * self._foreign_intervals > self._times_busiest.total()
        return is_usual and _is_mostly_foreign(self._sent[name], self._start, self._last)

    def _collect(self) -> None:
        """Add the bytes since the last reading to the current interval, unless they were sent during a pause."""
        for name, count in _read_counters().items():
            if (before := self._counters.get(name)) is not None:
                self._counters[name] = count
                if not self._is_paused:
                    self._interval[name] += count - before if count >= before else count  # A driver may reset it.

    @property
    def _interface(self) -> str | None:
        return max(self._sent, key=lambda name: (self._times_busiest[name], self._sent[name]), default=None)


def _is_mostly_foreign(nbytes: int, start: Progress, end: Progress) -> bool:
    own = end.own_bytes - start.own_bytes
    return nbytes - own > max(own, _IGNORED_BYTES * (end.steps - start.steps))


def _read_counters() -> dict[str, int]:
    """Return the bytes that each interface has transmitted, or nothing if the system does not tell."""
    try:
        return {name: counts.bytes_sent for name, counts in psutil.net_io_counters(pernic=True, nowrap=False).items()}
    except (OSError, ValueError):
        return {}
