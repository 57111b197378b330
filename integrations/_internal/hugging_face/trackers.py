"""Log the `decent/` metrics to the trackers of an Accelerator."""

from __future__ import annotations

import weakref

from accelerate import Accelerator

from decent_opt.integrations._internal.hugging_face.round_metrics import AllReduceMetrics, RoundMetrics
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.estimate import Usage
from decent_opt.optim import Decentralized


def report_rounds(accelerator: Accelerator, optimizer: Decentralized) -> RoundMetrics:
    """Log the main process's metrics after every round of a method with local steps."""
    metrics = RoundMetrics()
    trackers = _Trackers(accelerator, metrics, after_steps=optimizer.rounds.copies is not None)
    metrics.follow(optimizer.monitor, Usage.CONFIG)
    optimizer.monitor.sinks.append(trackers)
    if trackers.after_steps:
        metrics.count_host(optimizer)
        optimizer.register_step_post_hook(trackers.tell)
    return metrics


def report_allreduce(accelerator: Accelerator, monitor: Monitor) -> RoundMetrics:
    """Log the main process's metrics after every exchange of the quantized all-reduce."""
    metrics = AllReduceMetrics()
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
        self._untold: list[int] = []

    def __call__(self, record: RoundRecord) -> None:
        # Reading the distance synchronizes with the device, so skip it if there are no trackers.
        if record.kind != "gradient" and self.accelerator.is_main_process and self.accelerator.trackers:
            self._untold.append(record.step)
            if not self.after_steps:
                self.tell()

    def tell(self, *_: object) -> None:
        while self._untold:
            self.accelerator.log(self.metrics.values(), step=self._untold.pop(0))
