"""Measure and summarize the bytes and seconds of one rank's steps. Nothing here prints or communicates."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from statistics import median

from decent_opt.monitoring.bandwidth import BandwidthEstimate, Network
from decent_opt.monitoring.estimate import REPLICATED, Assumptions, Costs, speedup
from decent_opt.monitoring.host_traffic import HostBytes, HostTraffic, Progress
from decent_opt.monitoring.process import process

UNTIMED_STEPS = 5  # the first steps allocate, compile and connect
_SHARING_STEP = 12  # at which ranks publish their bandwidth, early enough for rank 0's first summary
_OUTLIER_RATIO = 10  # a step that computes this many times longer than usual contains other work, such as an evaluation
_MIN_OUTLIER_SECONDS = 1.0


class Measurement:
    """Sums the costs of a run's steps, and follows the bandwidth and the host's traffic.

    Attributes:
        steps: The number of completed steps.
        step: The costs of the step in progress.
        total: The costs of all completed steps.
        timed: The costs of the steps whose duration is representative.
        steady: The costs of the timed steps, without those that block only at the start of a run.
        is_steady: Whether later steps will wait as long as the last one did.
        host: The host's traffic, or None if this rank does not follow it.
        assumptions: Those of the estimated speed.
        pending_plain_bytes: What the plain engine would have sent in the local steps since the last round. The next
            round adds them to `total`.
    """

    def __init__(self, clock: Callable[[], float], network: Network) -> None:
        self.clock = clock
        self.network = network
        self.bandwidth = BandwidthEstimate(network)
        self.host: HostTraffic | None = None
        self.steps = 0
        self.step = Costs()
        self.total = Costs()
        self.timed = Costs()
        self.steady = Costs()
        self.is_steady = True
        self.assumptions: Assumptions = REPLICATED
        self.pending_plain_bytes = 0
        self.averages = 0
        self.average_bytes = 0
        self.average_seconds = 0.0
        self._plain_bytes_per_step = 0  # according to the last round
        self._step_ended: float | None = None  # None if the step in progress is not timed
        self._covered_steps = 0  # those whose plain all-reduce is counted
        self.compute_seconds: deque[float] = deque(maxlen=16)  # of the latest steps
        self._unrecorded = Costs()  # the part of the next record that is counted already
        self._paused_at: float | None = None
        self._paused_seconds = 0.0

    def connect(self, network: Network) -> None:
        """Measure the bandwidth and the host's traffic from now on, for these workers."""
        self.skip_timing()
        self.network = network
        self.bandwidth = BandwidthEstimate(network)
        self.host = None
        if network.prints and network.interfaces:
            self.host = HostTraffic(network.interfaces, self._progress())
            if self.is_paused:
                self.host.pause()

    # -- counting ------------------------------------------------------------------------------------------------

    def count_exchange(self, costs: Costs, transfer_seconds: float | None, is_round: bool) -> Costs:
        """Count an exchange for the bandwidth and the host, and return what it adds to a step. See `RunReport.add`."""
        if transfer_seconds is not None and self.steps >= UNTIMED_STEPS:
            self.bandwidth.add(costs.sent_bytes, transfer_seconds)
        costs = costs.since(self._unrecorded)
        self._unrecorded = Costs()
        self._count_for_host(costs)
        costs.sent_bytes *= self.network.turns
        if is_round:
            self._plain_bytes_per_step = costs.plain_bytes
            costs.plain_bytes *= self.steps + 1 - self._covered_steps
        self._covered_steps = self.steps + 1
        return costs

    def count_unrecorded(self, costs: Costs) -> Costs:
        """Count the costs since the last record for the host, and return the part that was not counted before."""
        new = costs.since(self._unrecorded)
        self._count_for_host(new)
        self._unrecorded = costs
        return new

    def include(self, costs: Costs) -> None:
        """Add costs to the step in progress."""
        self.step.include(costs)
        if self.is_paused:  # They are another model's, and the stopped clock does not have their time.
            self.skip_timing()

    def take_step(self) -> Costs:
        """Return the costs of the step in progress, and reset them."""
        step = self.step
        self.step = Costs()
        return step

    def count_step(self, step: Costs, is_steady: bool) -> None:
        """Count a completed step that had these costs."""
        now = self._now()
        self.steps += 1
        self.is_steady = is_steady
        step.steps = 1
        self.total.include(step)
        self.pending_plain_bytes = (self.steps - self._covered_steps) * self._plain_bytes_per_step
        if self._step_ended is not None and self.steps > UNTIMED_STEPS and not self.is_paused:
            step.seconds = now - self._step_ended
            if not self._is_outlier(step):
                self.timed.include(step)
                if is_steady:
                    self.steady.include(step)
        self._step_ended = now
        if self.steps >= _SHARING_STEP:
            self.bandwidth.share()
        if self.host is not None:
            self.host.end_step(self._progress())

    def count_average(self, nbytes: int, seconds: float) -> None:
        """Count an average of the replicas, which belongs to no step."""
        self.count_probe(nbytes)
        self.averages += 1
        self.average_bytes += nbytes * self.network.turns
        self.average_seconds += seconds

    def count_probe(self, nbytes: int) -> None:
        """Count bytes that are no part of a round, and leave the step in progress untimed."""
        self._count_for_host(Costs(sent_bytes=nbytes))
        self.total.sent_bytes += nbytes * self.network.turns
        self.skip_timing()

    def skip_timing(self) -> None:
        """Leave the step in progress out of the timed steps."""
        self._step_ended = None

    def pause(self) -> None:
        """Stop the clock and the count of the host's traffic."""
        if self._paused_at is None:
            self._paused_at = self.clock()
            if self.host is not None:
                self.host.pause()

    def resume(self) -> None:
        """Restart the clock and the count of the host's traffic."""
        if self._paused_at is not None:
            self._paused_seconds += self.clock() - self._paused_at
            self._paused_at = None
            if self.host is not None:
                self.host.resume()

    # -- results -------------------------------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        """Whether the clock is stopped."""
        return self._paused_at is not None

    @property
    def has_times(self) -> bool:
        """Whether any step was timed, with seconds that measure the network."""
        return self.network.is_timed and self.timed.seconds > 0

    @property
    def seems_mostly_foreign(self) -> bool:
        """Whether most of the host's traffic was not decent-opt's, so that its own costs say little about the run."""
        return self.host is not None and self.host.seems_mostly_foreign

    def host_bytes(self) -> HostBytes | None:
        """Read the host's counters, and return what it has sent, or None if that is unknown."""
        return None if self.host is None else self.host.sent(self._progress())

    def speedup(self) -> float | None:
        """Return the estimated speed relative to the plain engine, or None if the measurement supports no estimate."""
        seconds_per_byte = self.bandwidth.seconds_per_byte()
        if seconds_per_byte is None or self.seems_mostly_foreign:
            return None
        return speedup(self.timed, seconds_per_byte, self.assumptions)

    def _now(self) -> float:
        """Return the time on a clock that stands still during pauses."""
        return (self.clock() if self._paused_at is None else self._paused_at) - self._paused_seconds

    def _progress(self) -> Progress:
        return Progress(self._now(), self.steps, process.host_bytes)

    def _count_for_host(self, costs: Costs) -> None:
        if self.network.hosts > 1:
            process.host_bytes += round(costs.sent_bytes * self.network.ranks_on_host * self.network.remote_share)

    def _is_outlier(self, step: Costs) -> bool:
        seconds = step.seconds - step.wait_seconds - step.codec_seconds
        self.compute_seconds.append(seconds)
        return seconds > max(_MIN_OUTLIER_SECONDS, _OUTLIER_RATIO * median(self.compute_seconds))


@dataclass(frozen=True)
class Summary:
    """A run so far, as rank 0 has measured it. A figure is None if the measurement does not support it.

    Attributes:
        sent_bytes, plain_bytes: What decent-opt has sent, and what ring collectives would have.
        step_seconds: The mean duration of the `timed_steps`.
        bits_per_second: The rate of this rank's messages while they were in transit.
        host_bits_per_second: That rate for all ranks of this host, if several send to other hosts at once.
        is_bandwidth_resolved: If not, latency or a slower peer may be part of both rates, which are then lower bounds.
        start_seconds: From the start of the process to the end of its first step.
        saves, save_seconds: The checkpoints that the process has saved, and their total time.
        averages, average_bytes, average_seconds: The averages of the replicas between steps. `sent_bytes` has them too.
    """

    steps: int
    sent_bytes: int
    plain_bytes: int
    timed_steps: int
    step_seconds: float | None
    bits_per_second: float | None = None
    host_bits_per_second: float | None = None
    is_bandwidth_resolved: bool = False
    wait_share: float | None = None
    host_share: float | None = None
    estimated_speedup: float | None = None
    start_seconds: float | None = None
    saves: int = 0
    save_seconds: float = 0.0
    averages: int = 0
    average_bytes: int = 0
    average_seconds: float = 0.0


def summarize(measurement: Measurement, has_times: bool, knows_peers: bool) -> Summary:
    """Return the figures of a measurement.

    Args:
        has_times: Whether its waits are those for all of the model's messages.
        knows_peers: Whether the other ranks had time to publish their estimates. Until then, a slow peer would look
            like a slow network.
    """
    total = measurement.total
    timed = measurement.timed
    step_seconds = timed.seconds / timed.steps if timed.steps else None
    plain_bytes = total.plain_bytes + measurement.pending_plain_bytes
    summary = Summary(measurement.steps, total.sent_bytes, plain_bytes, timed.steps, step_seconds)
    summary = replace(
        summary,
        start_seconds=process.start_seconds,
        saves=process.saves,
        save_seconds=process.save_seconds,
        averages=measurement.averages,
        average_bytes=measurement.average_bytes,
        average_seconds=measurement.average_seconds,
    )
    if not has_times:
        return summary
    resolved = measurement.bandwidth.seconds_per_byte() if knows_peers else None
    seconds_per_byte = resolved or measurement.bandwidth.upper_bound()
    rate = 8 / seconds_per_byte if seconds_per_byte else None
    network = measurement.network
    senders = network.ranks_on_host * network.remote_share if network.turns == 1 else 1
    return replace(
        summary,
        bits_per_second=rate,
        host_bits_per_second=rate * senders if rate and senders > 1 else None,
        is_bandwidth_resolved=bool(resolved),
        wait_share=timed.wait_share,
        host_share=timed.host_share,
        estimated_speedup=measurement.speedup() if knows_peers else None,
    )
