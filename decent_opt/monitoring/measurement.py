"""Measure and summarize the bytes and seconds of one rank's steps. Nothing here prints or is collective."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.description import Network
from decent_opt.monitoring.host_traffic import HostBytes, HostTraffic, Progress
from decent_opt.monitoring.pace import HostTime, by_host
from decent_opt.monitoring.process import process

UNTIMED_STEPS = 5  # the first steps allocate, compile and connect
_PUBLISHING_STEPS = 10  # between a rank's messages with its compute time
_OUTLIER_RATIO = 10  # a step that computes this many times longer than usual contains other work, such as an evaluation
_MIN_OUTLIER_SECONDS = 1.0


class Measurement:
    """Sums the costs of a run's steps, and follows the host's traffic.

    Attributes:
        steps: The number of completed steps.
        step: The costs of the step in progress.
        total: The costs of all completed steps.
        timed: The costs of the steps whose duration is representative.
        latest: The costs of each of the latest steps. Until one is timed, the last of the first steps stands in.
        steady: The costs of the timed steps, without those that block only at the start of a run.
        compared_seconds: The shorter of the step times that `--compare` has measured, or infinity without it.
        is_steady: Whether later steps will wait as long as the last one did.
        host: The host's traffic, or None if this rank does not follow it.
        hosts: The compute times of all hosts, as of the last `read_hosts`.
        exchanges: The exchanges of gradients in the step in progress.
        timed_exchanges: The number of exchanges after the first steps.
        step_factors: The sum and the number of the factors by which `scale_steps` has multiplied the learning rate.
        pending_plain_bytes: What the plain engine would have sent in the local steps since the last round. The next
            round adds them to `total`.
    """

    def __init__(self, clock: Callable[[], float], network: Network) -> None:
        self.clock = clock
        self.network = network
        self.host: HostTraffic | None = None
        self.steps = 0
        self.step = Costs()
        self.total = Costs()
        self.timed = Costs()
        self.steady = Costs()
        self.compared_seconds = math.inf
        self.is_steady = True
        self.has_paused = False
        self.hosts: list[HostTime] = []
        self.exchanges = 0
        self.timed_exchanges = 0
        self.step_factors = (0.0, 0)
        self.pending_plain_bytes = 0
        self.averages = 0
        self.average_bytes = 0
        self.average_seconds = 0.0
        self._plain_bytes_per_step = 0  # according to the last round
        self._step_ended: float | None = None  # None if the step in progress is not timed
        self._covered_steps = 0  # those whose plain all-reduce is counted
        self.latest: deque[Costs] = deque(maxlen=16)
        self._unrecorded = Costs()  # the part of the next record that is counted already
        self._hosts_read_at = 0
        self._paused_at: float | None = None
        self._paused_seconds = 0.0

    def connect(self, network: Network) -> None:
        """Measure the host's traffic from now on, for these workers."""
        self.skip_timing()
        self.network = network
        self.host = None
        if network.prints and network.interfaces:
            self.host = HostTraffic(network.interfaces, self._progress())
            if self.is_paused:
                self.host.pause()

    # -- counting ------------------------------------------------------------------------------------------------

    def count_exchange(self, costs: Costs, is_round: bool) -> Costs:
        """Count an exchange for the host, and return what it adds to a step. See `RunReport.add`."""
        self.timed_exchanges += self.steps >= UNTIMED_STEPS
        costs = costs.since(self._unrecorded)
        process.extra_traffic = process.extra_traffic.since(self._unrecorded)
        self._unrecorded = Costs()
        self._count_for_host(costs)
        costs.sent_bytes *= self.network.turns
        costs.transfer_bytes *= self.network.turns
        if is_round:
            self._plain_bytes_per_step = costs.plain_bytes
            costs.plain_bytes *= self.steps + 1 - self._covered_steps
        self._covered_steps = self.steps + 1
        return costs

    def count_unrecorded(self, costs: Costs) -> Costs:
        """Count the costs since the last record for the host, and return the part that was not counted before."""
        new = costs.since(self._unrecorded)
        self._count_for_host(new)
        process.extra_traffic.include(new)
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
        self.exchanges = 0
        return step

    def count_step(self, step: Costs, is_steady: bool) -> None:
        """Count a completed step that had these costs."""
        now = self._now()
        self.steps += 1
        self.is_steady = is_steady
        step.steps = 1
        self.total.include(step)
        self.pending_plain_bytes = (self.steps - self._covered_steps) * self._plain_bytes_per_step
        if self._step_ended is not None and not self.is_paused:
            step.seconds = now - self._step_ended
            if not self.timed.steps:
                self.latest.clear()
            self.latest.append(step)
            if self.steps > UNTIMED_STEPS and not self._is_outlier(step):
                self.timed.include(step)
                if is_steady:
                    self.steady.include(step)
        self._step_ended = now
        if self.steps % _PUBLISHING_STEPS == 0 and self.has_times and self.network.publish is not None:
            self.network.publish((self.timed.seconds - self.timed.wait_seconds) / self.timed.steps)
        if self.host is not None:
            self.host.end_step(self._progress())

    def count_average(self, nbytes: int, seconds: float) -> None:
        """Count an average of the replicas, which belongs to no step."""
        self.count_traffic(nbytes)
        self.averages += 1
        self.average_bytes += nbytes * self.network.turns
        self.average_seconds += seconds

    def count_traffic(self, nbytes: int) -> None:
        """Count bytes that are no part of a round, and leave the step in progress untimed."""
        self._count_for_host(Costs(sent_bytes=nbytes))
        process.extra_traffic.sent_bytes += nbytes
        self.total.sent_bytes += nbytes * self.network.turns
        self.skip_timing()

    def skip_timing(self) -> None:
        """Leave the step in progress out of the timed steps."""
        self._step_ended = None

    def pause(self) -> None:
        """Stop the clock and the count of the host's traffic."""
        self.has_paused = True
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

    @property
    def one_host_seconds(self) -> float | None:
        """The step time of this host if it computed the whole batch, or None if that is unknown or what it does."""
        factor = self.network.batch_factor
        if factor <= 1 or not self.has_times or self.seems_mostly_foreign:  # Foreign waits would pass as compute.
            return None
        # A whole step bounds the compute time, which other processes may have inflated while it was measured.
        return factor * min(self.timed.compute_seconds / self.timed.steps, self.compared_seconds)

    def host_bytes(self) -> HostBytes | None:
        """Read the host's counters, and return what it has sent, or None if that is unknown."""
        return None if self.host is None else self.host.sent(self._progress())

    def read_hosts(self) -> None:
        """Update `hosts`, unless that was done since the last step."""
        if self._hosts_read_at != self.steps:
            self._hosts_read_at = self.steps
            self.hosts = by_host(self.network.published())

    def _now(self) -> float:
        """Return the time on a clock that stands still during pauses."""
        return (self.clock() if self._paused_at is None else self._paused_at) - self._paused_seconds

    def _progress(self) -> Progress:
        return Progress(self._now(), self.steps, process.host_bytes)

    def _count_for_host(self, costs: Costs) -> None:
        if self.network.hosts > 1:
            process.host_bytes += round(costs.sent_bytes * self.network.ranks_on_host * self.network.remote_share)

    def _is_outlier(self, step: Costs) -> bool:
        usual = median(one.compute_seconds for one in self.latest)
        return step.compute_seconds > max(_MIN_OUTLIER_SECONDS, _OUTLIER_RATIO * usual)


@dataclass(frozen=True)
class Summary:
    """A run so far, as rank 0 has measured it. A figure is None if the measurement does not support it.

    Attributes:
        sent_bytes, plain_bytes: What decent-opt has sent, and what ring collectives would have.
        step_seconds: The mean duration of the `timed_steps`.
        one_host_seconds: The calculated duration of a step on this host alone, with the same batch.
        bits_per_second: The rate of this rank's messages, whose time includes latency and waits for slower hosts.
        host_bits_per_second: That rate for all ranks of this host, if several send to other hosts at once.
        hosts: The compute times from `by_host`.
        start_seconds: From the start of the process to the end of its first step.
        saves, save_seconds: The checkpoints that the process has saved, and their total time.
        averages, average_bytes, average_seconds: The averages of the replicas between steps. `sent_bytes` has them too.
    """

    steps: int
    sent_bytes: int
    plain_bytes: int
    timed_steps: int
    step_seconds: float | None
    one_host_seconds: float | None
    bits_per_second: float | None
    host_bits_per_second: float | None
    wait_share: float | None
    host_share: float | None
    hosts: Sequence[HostTime]
    start_seconds: float | None
    saves: int
    save_seconds: float
    averages: int
    average_bytes: int
    average_seconds: float


def summarize(measurement: Measurement, has_times: bool, hosts: Sequence[HostTime]) -> Summary:
    """Return the figures of a measurement. `has_times` says whether its waits are those for all of the messages."""
    timed = measurement.timed
    network = measurement.network
    rate = 8 * timed.transfer_bytes / timed.transfer_seconds if has_times and timed.transfer_seconds else None
    senders = network.ranks_on_host * network.remote_share if network.turns == 1 else 1
    return Summary(
        steps=measurement.steps,
        sent_bytes=measurement.total.sent_bytes,
        plain_bytes=measurement.total.plain_bytes + measurement.pending_plain_bytes,
        timed_steps=timed.steps,
        step_seconds=timed.seconds / timed.steps if timed.steps else None,
        one_host_seconds=measurement.one_host_seconds if has_times else None,
        bits_per_second=rate,
        host_bits_per_second=rate * senders if rate and senders > 1 else None,
        wait_share=timed.wait_share if has_times else None,
        host_share=timed.host_share if has_times else None,
        hosts=hosts,
        start_seconds=process.start_seconds,
        saves=process.saves,
        save_seconds=process.save_seconds,
        averages=measurement.averages,
        average_bytes=measurement.average_bytes,
        average_seconds=measurement.average_seconds,
    )
