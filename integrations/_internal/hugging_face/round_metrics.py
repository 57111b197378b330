"""Per-worker communication metrics for the loggers of Accelerate and the Trainer."""

from __future__ import annotations

import weakref
from typing import Any

import torch
from accelerate import Accelerator

from decent_opt._compile import untraced
from decent_opt.local_steps.worker import Worker
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.process import process
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.usage import Usage
from decent_opt.optim import Decentralized


class RoundMetrics:
    """A monitor sink that accumulates round records into metrics.

        decent/bytes_sent            bytes sent by all ranks of this worker since the start of the run
        decent/compression_ratio     bytes that a ring all-reduce at every step would have sent, over bytes sent
        decent/consensus_distance    with local steps, the estimated distance to the mean before the last round
        decent/wait_share            the share of time spent waiting for the network, as in the run's report
        decent/host_share            the share of time in which collectives ran inside the host

    With the all-reduce, each rank is a worker. The bytes include the traffic that has no record, such as averages and
    a reference model's weights. The counters are saved in checkpoints for a resumed run.

    Attributes:
        report: The report of the monitor whose records these are.
    """

    def __init__(self) -> None:
        self.report = RunReport()
        self.step = 0
        self._last: RoundRecord | None = None
        self._of_other_ranks = 0
        self._other_ranks = 0
        # What the process has sent until now belongs to another run.
        self._sent = -process.extra_traffic.sent_bytes
        self._plain = -process.extra_traffic.plain_bytes

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent."""
        return self._sent + process.extra_traffic.sent_bytes

    @property
    def allreduce_bytes(self) -> int:
        """The bytes that the plain engine would have sent."""
        return self._plain + process.extra_traffic.plain_bytes

    def follow(self, monitor: Monitor, usage: Usage) -> None:
        """Subscribe to a monitor's records, and adapt the advice in its report to the given `usage`."""
        monitor.sinks.append(self)
        self.report = monitor.report
        self.report.usage = usage

    def __call__(self, record: RoundRecord) -> None:
        """Add a record, which covers all steps since the previous one."""
        self._sent += sum(record.bytes_sent.values())
        self._plain += record.allreduce_bytes * (record.step - self.step)
        self.step = record.step
        if record.kind == "gossip":
            self._last = record

    def count_host(self, optimizer: Decentralized) -> None:
        """Sum the bytes sent over the ranks of a host after each step, because they take turns sending."""
        if _may_have_hosts(optimizer):
            optimizer.register_step_post_hook(self._add_up)

    @untraced
    def _add_up(self, optimizer: Any, *_: object) -> None:
        # Skip a step that only initializes optimizer state, because one rank may take it alone.
        if optimizer.decent_step and (host := optimizer.rounds.copies) is not None:
            mean = torch.tensor([self.bytes_sent], dtype=torch.float64)
            host.average_([mean])
            self._other_ranks = host.size - 1
            # An average may follow before the next sum, and all ranks count an equal share of it.
            self._of_other_ranks = round(float(mean) * host.size) - self.bytes_sent - self._shares_of_other_ranks()

    def _shares_of_other_ranks(self) -> int:
        return self._other_ranks * process.extra_traffic.sent_bytes

    def values(self) -> dict[str, float]:
        """Return the metrics that are available so far. Reading the distance synchronizes with the device."""
        sent = self.bytes_sent + self._of_other_ranks + self._shares_of_other_ranks()
        known: dict[str, float] = {"decent/bytes_sent": sent}
        if sent:
            known["decent/compression_ratio"] = self.allreduce_bytes / sent
        if self._last is not None and (distance := self._last.consensus_distance) is not None:
            known["decent/consensus_distance"] = distance
        return known | self.report.metrics()

    def state_dict(self) -> dict[str, Any]:
        """Return the counters."""
        return {"bytes_sent": self.bytes_sent, "allreduce_bytes": self.allreduce_bytes, "step": self.step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the counters from a checkpoint."""
        self._sent = state["bytes_sent"] - process.extra_traffic.sent_bytes
        self._plain = state["allreduce_bytes"] - process.extra_traffic.plain_bytes
        self.step = state["step"]
        self._last = None


def report_rounds(accelerator: Accelerator, optimizer: Decentralized) -> RoundMetrics:
    """Log the main process's metrics after every round of a method with local steps."""
    metrics = RoundMetrics()
    trackers = _Trackers(accelerator, metrics, after_steps=_may_have_hosts(optimizer))
    metrics.follow(optimizer.monitor, Usage.CONFIG)
    optimizer.monitor.sinks.append(trackers)
    if trackers.after_steps:
        metrics.count_host(optimizer)
        optimizer.register_step_post_hook(trackers.tell)
    return metrics


def _may_have_hosts(optimizer: Decentralized) -> bool:
    """Return whether hosts are the workers, or a loaded state may make them that."""
    worker = optimizer.rounds
    return worker.copies is not None or (isinstance(worker, Worker) and worker.hosts.is_possible)


def report_allreduce(accelerator: Accelerator, monitor: Monitor) -> RoundMetrics:
    """Log the main process's metrics after every exchange of the quantized all-reduce."""
    metrics = RoundMetrics()
    # The accelerator holds the model, whose C++ reducer holds this sink. Python cannot collect such a cycle.
    reference = weakref.ref(accelerator)

    def log(record: RoundRecord) -> None:
        accelerator = reference()
        if accelerator is not None and accelerator.is_main_process and accelerator.trackers:
            accelerator.log(metrics.values(), step=record.step)

    metrics.follow(monitor, Usage.CONFIG)
    monitor.sinks.append(log)
    return metrics


class _Trackers:
    """A monitor sink that logs the main process's metrics after every round, by optimizer step.

    Args:
        after_steps: Wait until `tell` is called, when the ranks of the host have summed their bytes.
    """

    def __init__(self, accelerator: Accelerator, metrics: RoundMetrics, after_steps: bool) -> None:
        self.accelerator = accelerator
        self.metrics = metrics
        self.after_steps = after_steps
        self._unlogged_steps: list[int] = []

    def __call__(self, record: RoundRecord) -> None:
        # Reading the distance synchronizes with the device, so skip it if there are no trackers.
        if record.kind != "gradient" and self.accelerator.is_main_process and self.accelerator.trackers:
            self._unlogged_steps.append(record.step)
            if not self.after_steps:
                self.tell()

    def tell(self, *_: object) -> None:
        while self._unlogged_steps:
            self.accelerator.log(self.metrics.values(), step=self._unlogged_steps.pop(0))
