"""Estimate the bandwidth between a run's workers from the times of its own exchanges. Nothing here is collective."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

_SAMPLES = 4  # exchanges that an estimate of the bandwidth needs
_RESOLVED = 2  # an exchange must take this many times the latency to reveal the bandwidth
_SMALL_BYTES = 10**6  # per exchange. Much of a smaller one can pass in the burst that a rate limiter allows.
_SLOWEST_LOOPBACK = 1e-8  # seconds per byte. Inside one host, longer waits are for a CPU core, not for bandwidth.


@dataclass(frozen=True)
class Network:
    """The workers of a run, as one rank sees them.

    Attributes:
        ranks_per_worker: The ranks that hold copies or shards of one replica, if they are known.
        prints: Whether this rank prints the report.
        latency: The seconds of an exchange that do not depend on its size.
        turns: The number of ranks that take turns sending this worker's messages.
        is_timed: Whether the records' seconds measure the network, and not just the launch of kernels.
        share: Publishes this rank's seconds per byte, without waiting for other ranks.
        shared: Returns what the ranks have published so far. It may be called only after `share`.
        has_processes: Whether there are several workers, and they are not threads of one process.
        interfaces: Those on which the job's traffic may leave this host. Empty if their counters would mislead.
        ranks_on_host: The job's ranks on this host, each of which sends about as much as this one.
        remote_share: The share of this rank's counted bytes that go to other hosts.
        machines: The number of real hosts, if `hosts` counts those of the option `host_size`.
    """

    workers: int
    hosts: int
    ranks_per_worker: int = 1
    prints: bool = False
    latency: float = 0.0
    turns: int = 1
    is_timed: bool = True
    share: Callable[[float], None] | None = None
    shared: Callable[[], list[float]] = list
    has_processes: bool = False
    interfaces: Sequence[str] = ()
    ranks_on_host: int = 1
    remote_share: float = 1.0
    machines: int | None = None


class BandwidthEstimate:
    """One rank's estimate for one network, in seconds per byte."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._turn: list[tuple[int, float]] = []
        self._samples: deque[float] = deque(maxlen=256)
        self._exchange_bytes = 0
        self._has_shared = False
        self._fastest_peer: float | None = None

    def add(self, sent_bytes: int, seconds: float) -> None:
        """Count an exchange. Where ranks take turns, a sample covers one turn of each."""
        self._turn.append((sent_bytes, seconds))
        if len(self._turn) >= self._network.turns:
            if sent := sum(nbytes for nbytes, _ in self._turn):
                seconds = sum(spent for _, spent in self._turn) / self._network.turns
                self._samples.append(seconds / sent)
                self._exchange_bytes = sent
            self._turn = []

    def upper_bound(self) -> float | None:
        """Return the seconds per byte, including latency, in a typical exchange of the rank that waits least.

        A wait includes the time by which a peer is late. The last rank to arrive waits only for the network.
        """
        if len(self._samples) < _SAMPLES or not self._network.is_timed:
            return None
        own = median(self._samples)
        return own if self._fastest_peer is None else min(own, self._fastest_peer)

    def seconds_per_byte(self) -> float | None:
        """Return the inverse bandwidth, or None if the exchanges are too short to separate it from other delays."""
        upper_bound = self.upper_bound()
        if upper_bound is None or (self._network.hosts == 1 and upper_bound > _SLOWEST_LOOPBACK):
            return None
        latency_per_byte = self._network.latency / self._exchange_bytes
        return upper_bound - latency_per_byte if upper_bound >= _RESOLVED * latency_per_byte else None

    def share(self) -> None:
        """Publish this rank's estimate once, if it has one."""
        if self._has_shared or self._network.share is None:
            return
        if len(self._samples) >= _SAMPLES and self._network.is_timed:
            self._network.share(median(self._samples))
            self._has_shared = True

    def read_peers(self) -> None:
        """Take the published estimates into account, on the rank that prints."""
        if self._has_shared and self._network.prints and self._fastest_peer is None:
            self._fastest_peer = min(self._network.shared(), default=None)

    @property
    def is_settled(self) -> bool:
        """Whether an exchange has followed the first estimate, so that the other ranks could publish theirs."""
        return len(self._samples) > _SAMPLES

    @property
    def has_small_exchanges(self) -> bool:
        """Whether the estimate may exceed what the link sustains."""
        return self._exchange_bytes < _SMALL_BYTES

    @property
    def knows_peers(self) -> bool:
        """Whether `read_peers` has found any estimate."""
        return self._fastest_peer is not None

    @property
    def waits_for_slower_rank(self) -> bool:
        """Whether most of an exchange's time on this rank passes before the last rank arrives."""
        return self._fastest_peer is not None and self._fastest_peer < median(self._samples) / 2
