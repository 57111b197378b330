"""The cost of communication: one record per round or gradient average, and running totals.

Byte counts are the exact sizes of the buffers that were passed to the transport, including headers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from torch import Tensor

from decent_opt.monitoring.activity import record_active
from decent_opt.monitoring.estimate import Costs
from decent_opt.monitoring.report import RunReport


@dataclass(frozen=True)
class RoundRecord:
    """The measurements of one exchange on one worker.

    Attributes:
        kind: "gossip" (a round with the neighbors), "average" (an exact parameter average instead of a gossip round) or
            "gradient" (a gradient average: the quantized all-reduce, warmup, or a refresh of the second moment).
        step: The number of completed optimizer steps, including the one that the exchange belongs to.
        round: The index of the round, starting at 0. It is -1 for gradients.
        bytes_sent, bytes_received: The bytes per peer. Collectives that do not distinguish peers use the key -1.
        allreduce_bytes: What a ring all-reduce of the same tensors would have sent: 2 (n - 1) / n of their bytes.
        encode_seconds, decode_seconds: The time to encode the outgoing messages, and to mix in the received ones.
        wait_seconds: The time spent waiting for each peer's message. With NCCL the host does not wait. The quantized
            all-reduce then repeats the device's times of a recent step, and other methods have launch times only.
        distance: This worker's Euclidean distance to the workers' average before the round, estimated from the messages
            under the assumption that the workers are independent (see `estimate_spread`).
        compressor: The compressor of the messages, or None if parameters were sent uncompressed.
        gamma: The consensus step size of CPD-SGDM, otherwise None.
        error: For CPD-SGDM, ||x - xhat||^2 before the message was encoded, otherwise None.
        not_finite: The names of this worker's tensors that were infinite or NaN and that the exchange replaced.
        workers: The number of workers that took part, or 0 if it is unknown.
        overlapped_seconds: The time that the messages took in addition to `wait_seconds`, while training continued.
        host_seconds: The time of the default method's exact collectives among the ranks of this host. It may overlap
            with compute and with the other times, and includes waiting for a slower rank of the host.
    """

    kind: str
    step: int
    round: int
    bytes_sent: dict[int, int] = field(default_factory=dict)
    bytes_received: dict[int, int] = field(default_factory=dict)
    allreduce_bytes: int = 0
    encode_seconds: float = 0.0
    wait_seconds: dict[int, float] = field(default_factory=dict)
    decode_seconds: float = 0.0
    distance: Tensor | None = field(default=None, compare=False)
    compressor: str | None = None
    gamma: float | None = None
    error: Tensor | None = field(default=None, compare=False)
    not_finite: list[str] = field(default_factory=list)
    workers: int = 0
    overlapped_seconds: float = 0.0
    host_seconds: float = 0.0

    @property
    def consensus_distance(self) -> float | None:
        """`distance` as a float. Reading it synchronizes with the accelerator, so the monitor never does."""
        return None if self.distance is None else float(self.distance)

    def scalars(self) -> dict[str, float]:
        """Return the values for dashboards: MB, the ratio to an all-reduce, times, and the distance (which syncs)."""
        sent = sum(self.bytes_sent.values())
        found = {
            "sent_MB": sent / 1e6,
            "received_MB": sum(self.bytes_received.values()) / 1e6,
            "of_an_all_reduce": sent / self.allreduce_bytes if self.allreduce_bytes else None,
            "encode_seconds": self.encode_seconds,
            "wait_seconds": sum(self.wait_seconds.values()),
            "decode_seconds": self.decode_seconds,
            "host_seconds": self.host_seconds or None,  # Only the default method measures it.
            "distance_to_average": self.consensus_distance,
        }
        return {name: value for name, value in found.items() if value is not None}

    def as_dict(self) -> dict[str, Any]:
        """Return the record as a JSON-serializable dict."""
        values = {name: getattr(self, name) for name in self.__dataclass_fields__ if name != "distance"}
        values["error"] = None if self.error is None else float(self.error)
        return {**values, "consensus_distance": self.consensus_distance}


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
        record_active()  # Every optimizer, hook and engine creates a monitor.

    def emit(self, record: RoundRecord) -> None:
        """Add a record."""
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
        is_round = record.kind != "gradient" or record.compressor is None
        self.report.add(costs, waited + record.overlapped_seconds if record.wait_seconds else None, is_round)
        for sink in self.sinks:
            sink(record)

    @cached_property
    def report(self) -> RunReport:
        """The run's report. It is created at first use, because monitors in older pickles have none."""
        return RunReport()

    @property
    def bytes_sent(self) -> int:
        """Bytes sent by this worker in all records."""
        return sum(total.bytes_sent for total in self.totals.values())
