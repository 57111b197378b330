"""Sinks for JSON Lines, a log, TensorBoard and Prometheus. A sink is any callable that takes a `RoundRecord`."""

from __future__ import annotations

import json
import logging
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.monitoring.round_record import RoundRecord

logger = logging.getLogger("decent_opt")

# A registry rejects duplicate metrics, but a process may hold several ranks or recreate its optimizer.
_metrics: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()
_lock = threading.Lock()


class JsonLines:
    """Appends each record to a file as one line of JSON.

        optimizer = PDSGDM(model.parameters(), lr=0.1, sinks=[JsonLines(f"rounds.{rank}.jsonl")])

    Args:
        path: The output file. Give each rank its own, as in the example. Missing folders are created.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        self.path.parent.mkdir(parents=True, exist_ok=True)

    def __call__(self, record: RoundRecord) -> None:
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record.as_dict()) + "\n")


def checked_every(every: int) -> int:
    """Return `every` if it is a positive integer, or raise `ConfigError`."""
    if isinstance(every, bool) or not isinstance(every, int) or every < 1:
        raise ConfigError(f"every must be an integer >= 1, got {every!r}")
    return every


class LogSummary:
    """Logs the communication cost of the last N rounds.

        step 80, round 10: sent 1.3 MB, 0.12 of an all-reduce at every step; waited 4.0 % of the time, longest for
        rank 3 (0.012 s); distance to the average 0.53

    The bytes and the times cover everything since the previous line, including gradient averaging. The consensus
    distance is the last record's estimate (see `RoundRecord`), and reading it synchronizes with the accelerator once.
    Collectives inside the host are mentioned if the method measures them.

    Args:
        every: The number of rounds per line, N.
        level: The level at which the line is sent to the logger "decent_opt".

    Raises:
        ConfigError: If `every` is not an integer >= 1.
    """

    _host_seconds = 0.0  # for sinks in older pickles

    def __init__(self, every: int = 100, level: int = logging.INFO) -> None:
        self.every, self.level = checked_every(every), level
        self._step: int | None = None  # at the last line; None before the first record
        self._restart()

    def __call__(self, record: RoundRecord) -> None:
        """Accumulate a record, and log a line if it completes N rounds."""
        if self._step is None:
            self._step = _begin(record)
            if self._step == record.step:
                return  # a resumed run: the number of steps that this exchange covers is unknown
        self._sent += sum(record.bytes_sent.values())
        self._waits.update(record.wait_seconds)
        self._host_seconds += record.host_seconds
        if record.kind == "gradient" and record.compressor is None:  # a quantized all-reduce counts as a round
            return
        self._rounds += 1
        if self._rounds < self.every:
            return
        if logger.isEnabledFor(self.level):
            logger.log(self.level, self._line(record, self._step))
        self._step = record.step
        self._restart()

    def _restart(self) -> None:
        self._began = time.perf_counter()
        self._sent = self._rounds = 0
        self._host_seconds = 0.0
        self._waits: Counter[int] = Counter()  # seconds per peer

    def _line(self, record: RoundRecord, since: int) -> str:
        position = f"step {record.step}" if record.round < 0 else f"step {record.step}, round {record.round}"
        line = f"{position}: sent {self._sent / 1e6:.4g} MB"
        if all_reduce := record.allreduce_bytes * (record.step - since):
            line += f", {self._sent / all_reduce:.2g} of an all-reduce at every step"
        elapsed = max(time.perf_counter() - self._began, 1e-9)
        share = sum(self._waits.values()) / elapsed
        line += f"; waited {100 * share:.1f} % of the time"
        if self._waits:
            peer, seconds = self._waits.most_common(1)[0]
            line += f", longest for {'all together' if peer < 0 else f'rank {peer}'} ({seconds:.3g} s)"
        if self._host_seconds:
            host_share = min(1.0, self._host_seconds / elapsed)
            line += f"; collectives inside the host ran {100 * host_share:.1f} % of the time"
        if (distance := record.consensus_distance) is not None:
            line += f"; distance to the average {distance:.3g}"
        return line


def _begin(record: RoundRecord) -> int:
    """Return the step from which to count, judging by the first record."""
    if record.kind == "gradient":
        return record.step - 1
    return 0 if record.round == 0 else record.step


class TensorBoard:
    """Writes the scalars "decent_opt/<kind>/..." by training step.

    They are the MB sent and received, the ratio to an all-reduce, the seconds spent encoding, waiting, decoding and
    in collectives inside the host, and the distance to the average.

    Args:
        writer: A `SummaryWriter`, or a folder in which to create one (then call `close`). Give each rank its own.
        every: Write every N-th record of each kind. Writing a record reads its distance, which synchronizes with the
            accelerator.

    Raises:
        ConfigError: If `every` is invalid, or if a folder is given and tensorboard is not installed.
    """

    def __init__(self, writer: Any, every: int = 1) -> None:
        self._own = isinstance(writer, (str, Path))
        if self._own:
            try:
                from torch.utils.tensorboard import SummaryWriter
            except ImportError as error:
                raise ConfigError(
                    f"writing to the folder {str(writer)!r} requires the package tensorboard ({error}); "
                    'run `pip install "decent-opt[monitoring]"`'
                ) from None
            writer = SummaryWriter(str(writer))
        self.writer, self.every = writer, checked_every(every)
        self._seen: dict[str, int] = {}

    def __call__(self, record: RoundRecord) -> None:
        """Write a record."""
        seen = self._seen[record.kind] = self._seen.get(record.kind, 0) + 1
        if seen % self.every:
            return
        for name, value in record.scalars().items():
            self.writer.add_scalar(f"decent_opt/{record.kind}/{name}", value, record.step)

    def close(self) -> None:
        """Close the writer, if this sink created it."""
        if self._own:
            self.writer.close()


class Prometheus:
    """Exports metrics that are labeled by rank and, except for the gauges, by the kind of exchange.

        start_http_server(9100 + rank)  # from prometheus_client
        optimizer = PDSGDM(model.parameters(), sinks=[Prometheus(rank)])

        decent_opt_exchanges_total, decent_opt_bytes_sent_total, decent_opt_bytes_received_total     counters
        decent_opt_host_seconds_total                                                                counter
        decent_opt_wait_seconds                                                                      histogram
        decent_opt_step, decent_opt_round, decent_opt_consensus_distance                             gauges

    This worker's estimated distance to the average (see `RoundRecord`) is read from the accelerator only when the
    metrics are scraped.

    Args:
        rank: This worker's rank, which is used as a label.
        registry: A `CollectorRegistry`, by default the global one of prometheus_client.

    Raises:
        ConfigError: If prometheus_client is not installed.
    """

    def __init__(self, rank: int, registry: Any = None) -> None:
        try:
            import prometheus_client
        except ImportError:
            raise ConfigError(
                f"the Prometheus sink of rank {rank} requires the package prometheus-client, which is not installed; "
                'run `pip install "decent-opt[monitoring]"`'
            ) from None
        self.rank = str(rank)
        with _lock:
            self._of = _metrics.setdefault(registry := registry or prometheus_client.REGISTRY, {})
            if not self._of:
                self._of.update(_make(prometheus_client, registry))
        self._distance: Tensor | None = None
        self._of["consensus_distance"].labels(self.rank).set_function(self._read_distance)

    def __call__(self, record: RoundRecord) -> None:
        """Update the metrics from a record."""
        labels = self.rank, record.kind
        self._of["exchanges"].labels(*labels).inc()
        self._of["bytes_sent"].labels(*labels).inc(sum(record.bytes_sent.values()))
        self._of["bytes_received"].labels(*labels).inc(sum(record.bytes_received.values()))
        self._of["wait_seconds"].labels(*labels).observe(sum(record.wait_seconds.values()))
        if record.host_seconds:  # Only the default method measures it.
            self._of["host_seconds"].labels(*labels).inc(record.host_seconds)
        self._of["step"].labels(self.rank).set(record.step)
        if record.round >= 0:
            self._of["round"].labels(self.rank).set(record.round)
        if record.distance is not None:
            self._distance = record.distance

    def _read_distance(self) -> float:
        return float("nan") if self._distance is None else float(self._distance)


def _make(client: Any, registry: Any) -> dict[str, Any]:
    of_kind, of_rank = ("rank", "kind"), ("rank",)
    counters = {
        "exchanges": "Rounds and averaged gradients.",
        "bytes_sent": "Bytes sent by this worker.",
        "bytes_received": "Bytes received by this worker.",
        "host_seconds": "Seconds of collectives inside this host, which may overlap with compute.",
    }
    gauges = {
        "step": "Optimizer steps finished.",
        "round": "Number of the last round.",
        "consensus_distance": "Estimated distance of this worker to the average of all, before the last gossip round.",
    }
    waits = client.Histogram(
        "decent_opt_wait_seconds",
        "Seconds that an exchange waited for its peers.",
        of_kind,
        registry=registry,
        buckets=[base * 10.0**power for power in range(-4, 3) for base in (1, 3)],
    )
    return {
        "wait_seconds": waits,
        **{
            name: client.Counter(f"decent_opt_{name}", text, of_kind, registry=registry)
            for name, text in counters.items()
        },
        **{name: client.Gauge(f"decent_opt_{name}", text, of_rank, registry=registry) for name, text in gauges.items()},
    }
