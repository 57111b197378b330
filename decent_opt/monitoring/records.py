"""Collect a model's records, keep running totals, and pass each record to the report and the sinks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from decent_opt.monitoring.activity import record_active
from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.job_sinks import export_record
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.round_record import RoundRecord


@dataclass
class Totals:
    """This worker's sums over all records of one kind."""

    exchanges: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    allreduce_bytes: int = 0
    seconds: float = 0.0


class Monitor:
    """Keeps the latest records in memory, accumulates totals, and forwards each record to the sinks.

    `averaged()` and `consensus_()` leave no record, so the totals exclude their traffic.

    Args:
        sinks: Callables that receive every record on the training thread. Their exceptions propagate.
        keep: The number of records to keep in memory.
    """

    def __init__(self, sinks: Iterable[Callable[[RoundRecord], object]] = (), keep: int = 10_000) -> None:
        self.sinks = list(sinks)
        self.records: deque[RoundRecord] = deque(maxlen=keep)
        self.totals: dict[str, Totals] = {kind: Totals() for kind in ("gossip", "average", "gradient")}
        self.report = RunReport()
        record_active()  # Every optimizer, hook and engine creates a monitor.

    def emit(self, record: RoundRecord) -> None:
        """Add a record, after converting its baseline to the dtype in which the engine would reduce gradients."""
        if self.report.plain_scale != 1:
            record = replace(record, allreduce_bytes=round(record.allreduce_bytes * self.report.plain_scale))
        self.records.append(record)
        total = self.totals[record.kind]
        total.exchanges += 1
        total.bytes_sent += sum(record.bytes_sent.values())
        total.bytes_received += sum(record.bytes_received.values())
        total.allreduce_bytes += record.allreduce_bytes
        total.seconds += record.encode_seconds + sum(record.wait_seconds.values()) + record.decode_seconds
        waited = sum(record.wait_seconds.values())
        costs = Costs(
            wait_seconds=waited,
            codec_seconds=record.encode_seconds + record.decode_seconds,
            sent_bytes=sum(record.bytes_sent.values()),
            plain_bytes=record.allreduce_bytes,
            host_seconds=record.host_seconds,
        )
        if record.wait_seconds:
            costs.transfer_bytes = costs.sent_bytes
            costs.transfer_seconds = waited + record.overlapped_seconds
        self.report.add(costs, is_round=record.kind != "gradient" or record.compressor is None)
        export_record(record, self.report)
        for sink in self.sinks:
            sink(record)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the report, which describes this process's run."""
        return {name: value for name, value in vars(self).items() if name != "report"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, report=RunReport())
        self.report.enabled = getattr(state.get("report"), "enabled", True)  # Earlier releases stored the report.

    @property
    def bytes_sent(self) -> int:
        """Bytes sent by this worker in all records."""
        return sum(total.bytes_sent for total in self.totals.values())
