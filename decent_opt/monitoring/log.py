"""A sink that logs a one-line summary every N rounds."""

from __future__ import annotations

import logging
import time
from collections import Counter

from decent_opt.monitoring.round_record import RoundRecord
from decent_opt.monitoring.sinks import checked_every

logger = logging.getLogger("decent_opt")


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
