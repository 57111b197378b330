"""`period="auto"`: exchange at every step the largest fragment of the model that fits into a share of training time.

    t  seconds of a step without exchanges
    c  codec seconds: the time to encode and decode the whole model
    e  transfer seconds: the time that the messages of the whole model take
    s  seconds of a step with exchanges, from `theory.time.with_rounds`, as in `decent-opt plan`
    p  the smallest period with  s - t <= share s;  1/p of the model is exchanged at every step

The workers measure these times in a few rounds, at growing intervals. In such a round they wait for their messages
immediately, which changes no values, and use the times of the slowest worker.
"""

from __future__ import annotations

import logging
import math
import statistics
import time
from typing import NamedTuple, cast

import torch

from decent_opt.algorithms.base import Algorithm
from decent_opt.communication import global_rank
from decent_opt.config import DecentConfig
from decent_opt.config.values import share_of_pace
from decent_opt.state.consistency import ask_everyone
from decent_opt.state.param_groups import ROUND, STEP
from decent_opt.theory.time import with_rounds

logger = logging.getLogger(__name__)

LONGEST = 1000  # the longest period, in steps; a link that needs more is unusable
SELDOM = 256  # rounds between measurements, after the initial ones in rounds 2, 4, 8, ... of a process
WORTH = 0.8  # hysteresis: a shorter period is adopted only if it is at most this fraction of the current one

_OUTLIER = 3  # a step that takes more than this many medians is assumed to include an evaluation or a checkpoint


class _Measurement(NamedTuple):
    """One rank's timing of a round.

    Attributes:
        step_seconds: the time of a step without its exchange.
        codec_seconds: the time spent encoding and decoding.
        transfer_seconds: the time spent waiting for messages.
        latency_seconds: the time of a round without a payload; 0 unless messages overlap with compute.
    """

    step_seconds: float
    codec_seconds: float
    transfer_seconds: float
    latency_seconds: float


class AutoPeriod:
    """Measures step and exchange times on one worker, and sets its period.

    Args:
        share: the fraction of training time that exchanges may take.
        overlaps: whether messages overlap with the next steps.
    """

    def __init__(self, share: float, overlaps: bool) -> None:
        self._share = share
        self._overlaps = overlaps
        self._rounds = 0
        self._step_began = 0.0
        self._step_times: list[float] = []  # since the last measurement
        self._min_latency = math.inf
        self._min_codec = math.inf  # the smallest c so far
        self._measured = True  # whether this step had a measurement; if so, timing restarts with the next

    @classmethod
    def of(cls, config: DecentConfig) -> AutoPeriod | None:
        """Create the tuner for these options, or return None if they specify a fixed period."""
        share = share_of_pace(config.period)
        return None if share is None else cls(share, config.algorithm != "pd" and config.order == "paper")

    @staticmethod
    def _is_measuring_round(round: int) -> bool:
        return round.bit_count() == 1 or round % SELDOM == 0

    def end_step(self, device: torch.device) -> float:
        """Return the time at which the local step ended. Before a measuring round, synchronize the device first."""
        if device.type == "cuda" and self._is_measuring_round(self._rounds + 1):
            torch.cuda.synchronize(device)
        return time.perf_counter()

    def count_step(self, step_ended: float) -> None:
        """Record the duration of a step. Call this after every step and its exchange.

        Args:
            step_ended: the result of `end_step` for this step.
        """
        self._step_times = [] if self._measured else [*self._step_times[-SELDOM:], step_ended - self._step_began]
        self._step_began = time.perf_counter()
        self._measured = False

    def after_round(self, algorithm: Algorithm, step_ended: float) -> int | None:
        """Take a measurement if one is due, and return the period if it must change. Collective.

        Args:
            step_ended: the result of `end_step` before the round.
        """
        self._rounds += 1
        if not self._is_measuring_round(self._rounds):
            return None
        algorithm.finish_round()
        chosen = None
        # The first round is not representative, because it allocates and compiles.
        if self._rounds > 1 and not self._measured:
            own = self._seconds(algorithm, step_ended)
            # Exchange plain tuples, because the transport between islands does not preserve named ones.
            item = None if own is None else tuple(own)
            answers = ask_everyone(item, algorithm.transport, algorithm.transports.intra_node)
            measurements = [_Measurement._make(cast("tuple[float, ...]", answer)) for answer in answers if answer]
            if measurements:
                chosen = self._choose(algorithm, measurements)
        self._measured = True
        return chosen

    def _choose(self, algorithm: Algorithm, measurements: list[_Measurement]) -> int | None:
        """Derive the times of one round from all ranks' measurements, and return the period if it must change."""
        latency = min(self._min_latency, *(m.latency_seconds for m in measurements))
        self._min_latency = latency
        transfer = max(0.0, max(m.transfer_seconds for m in measurements) - latency)
        step = max(*(m.step_seconds for m in measurements), 1e-9)

        # Each fragment also has a fixed cost, which would make c appear to grow with every longer period.
        parts = algorithm.parts
        codec = min(max(m.codec_seconds for m in measurements), self._min_codec / parts)
        self._min_codec = parts * codec

        # The payload has what latency leaves of a step. If that is little, smaller fragments save little time.
        transfer *= step / max(step - latency, latency)
        period = self.period(step, parts * codec, parts * transfer)
        # If fragments of the current size fit, keep them: smaller ones would have the same fixed cost.
        if period == parts or (self.period(step, codec, transfer) == 1 and period > WORTH * parts):
            return None
        if global_rank(algorithm.transport, algorithm.transport.rank) == 0:
            logger.info(
                'period="auto": after step %d workers exchange %s of the model at every step',
                algorithm.group[STEP],
                "all" if period == 1 else f"1/{period}",
            )
        return period

    def _seconds(self, algorithm: Algorithm, step_ended: float) -> _Measurement | None:
        """Return this rank's measurement of the last round.

        Returns None after an exact average, and on a rank whose shard of the model is frozen.
        """
        records = algorithm.monitor.records
        if not records or records[-1].kind != "gossip" or not algorithm.replica.mixed:
            return None
        record = records[-1]
        step = usual([*self._step_times, step_ended - self._step_began])
        if algorithm.replica.device.type != "cpu":  # in unsynchronized steps the host may have run ahead
            step = max(step, step_ended - self._step_began)
        codec = record.encode_seconds + record.decode_seconds
        latency = empty_round(algorithm) if self._overlaps else 0.0
        return _Measurement(step, codec, sum(record.wait_seconds.values()), latency)

    def period(self, step: float, codec: float, transfer_seconds: float) -> int:
        """Return the smallest period whose exchanges fit into the share, given the times t, c and e."""
        for p in range(1, LONGEST):
            seconds = with_rounds(step, transfer_seconds, codec, p, self._overlaps)
            if seconds - step <= self._share * seconds * (1 + 1e-9):  # tolerate rounding errors
                return p
        return LONGEST


def usual(steps: list[float]) -> float:
    """Return the mean of these step times, ignoring steps that an evaluation or a checkpoint has prolonged."""
    limit = _OUTLIER * statistics.median_low(steps)
    return statistics.fmean(seconds for seconds in steps if seconds <= limit)


def empty_round(algorithm: Algorithm) -> float:
    """Measure the seconds that a round without a payload takes on the last worker to arrive. Collective."""
    if algorithm.config.message_path == "device":
        return 0.0
    transport = algorithm.message_transport
    neighbors = algorithm.neighbors(0)
    others = [rank for rank in range(transport.size) if rank != transport.rank]
    peers = others if neighbors is None else neighbors.send
    began = time.perf_counter()
    for _ in range(2):  # a round trip, because messages that the peers sent earlier arrive immediately
        out = {peer: torch.zeros(8, dtype=torch.uint8) for peer in peers}
        back = {peer: torch.zeros(8, dtype=torch.uint8) for peer in peers}
        transport.post(out, back, algorithm.group[ROUND] - 1).wait()
    return (time.perf_counter() - began) / 2
