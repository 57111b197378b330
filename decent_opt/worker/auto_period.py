"""`period="auto"`: exchange at every step the largest fragment of the model that fits into a share of training time.

    t  seconds of a step without exchanges
    c  codec seconds: the time to encode and decode the whole model
    e  transfer seconds: the time that the messages of the whole model take
    s  seconds of a step with exchanges, from `theory.time.with_rounds`, as in `decent-opt plan`
    p  the smallest period with  s - t <= share s;  1/p of the model is exchanged at every step

With `onebit` and Adam, the preset is chosen as well: the usual one, or `slow_exchange` for long periods. If the
share covers a whole round, rounds become blocking, because with many workers a mean that arrives one step late raises
the loss.

The workers measure these times in a few rounds, at growing intervals. In such a round they wait for their messages
immediately, which changes no values, and use the times of the slowest worker. If the planner would choose another
method for the measured link, rank 0 logs it.
"""

from __future__ import annotations

import logging
import math
import statistics
import time
from typing import NamedTuple, cast

import torch

from decent_opt.algorithms.adam.detect import is_adam
from decent_opt.algorithms.base import Algorithm
from decent_opt.algorithms.presets import fit_preset
from decent_opt.communication import Transport, global_rank
from decent_opt.config import DecentConfig
from decent_opt.config.presets import ONEBIT_ARGMAX, slow_exchange
from decent_opt.config.values import share_of_pace
from decent_opt.state.consistency import ask_everyone
from decent_opt.state.param_groups import ROUND, STEP, write
from decent_opt.theory.memory import SPARSE_BITS, sign_bits
from decent_opt.theory.plan import sooner
from decent_opt.theory.time import CPU_COPIES, FLOAT32, GPU_COPIES, Job, Link, Processor, with_rounds

logger = logging.getLogger(__name__)

LONGEST = 1000  # the longest period, in steps; a link that needs more is unusable
SELDOM = 256  # rounds between measurements, after the initial ones in rounds 2, 4, 8, ... of a process
WORTH = 0.8  # hysteresis: a shorter period is adopted only if it is at most this fraction of the current one

# Both thresholds count the steps that a 1-bit exchange of the whole model takes. At 3 steps the default reached a lower
# final loss than `slow_exchange`, and at 6 steps a higher one.
TO_SLOW = 5.5  # above this, switch to the slow-link preset
BACK_TO_SIGNS = 4.0  # at or below this, switch back; the gap keeps the preset from alternating

_MOMENT_OPTIONS = {"averaged_moment", "momentum_pull", "outer_rate", "owner_momentum"}
_USUAL_SIZE = 1.1  # only rounds with a smaller relative message size update the minimum of c
_OUTLIER = 3  # a step that takes more than this many medians is assumed to include an evaluation or a checkpoint


class _Measurement(NamedTuple):
    """One rank's timing of a round.

    Attributes:
        step_seconds: the time of a step without its exchange.
        codec_seconds: the time spent encoding and decoding.
        transfer_seconds: the time spent waiting for messages.
        latency_seconds: the time of a round without a payload; 0 unless messages overlap with compute.
        relative_size: the size of the round's messages, relative to their size in steady state.
        shard: the index of this rank's shard with `shard_state`, else 0.
    """

    step_seconds: float
    codec_seconds: float
    transfer_seconds: float
    latency_seconds: float
    relative_size: float
    shard: int


class AutoPeriod:
    """Measures step and exchange times on one worker, and sets its period.

    Args:
        share: the fraction of training time that exchanges may take.
        overlaps: whether messages overlap with the next steps.
        chooses_preset: whether the preset of `onebit` may be chosen too.
    """

    def __init__(self, share: float, overlaps: bool, chooses_preset: bool = False) -> None:
        self._share = share
        self._overlaps = overlaps
        self._chooses_preset = chooses_preset
        self._rounds = 0
        self._advised = ""
        self._step_began = 0.0
        self._step_times: list[float] = []  # since the last measurement
        self._min_latency = math.inf
        self._min_codec = math.inf  # the smallest c so far
        self._measured = True  # whether this step had a measurement; if so, timing restarts with the next

    @classmethod
    def of(cls, config: DecentConfig, chooses_preset: bool = False) -> AutoPeriod | None:
        """Create the tuner for these options, or return None if they specify a fixed period."""
        share = share_of_pace(config.period)
        chooses_preset &= config.algorithm == "onebit"
        order = config.given().get("order", "paper") if chooses_preset else config.order
        return None if share is None else cls(share, config.algorithm != "pd" and order == "paper", chooses_preset)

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

    def after_round(self, algorithm: Algorithm, step_ended: float) -> DecentConfig | None:
        """Take a measurement if one is due, set the period, and return the options if the preset changes. Collective.

        Args:
            step_ended: the result of `end_step` before the round.
        """
        self._rounds += 1
        if not self._is_measuring_round(self._rounds):
            return None
        algorithm.finish_round()
        chosen = algorithm.config
        intra_node = algorithm.transports.intra_node  # the ranks of a host must choose the same period
        # The first round is not representative, because it allocates and compiles.
        if self._rounds > 1 and not self._measured:
            shard = intra_node.rank if intra_node is not None and algorithm.config.shard_state else 0
            own = self._seconds(algorithm, step_ended, shard)
            # Exchange plain tuples, because the transport between islands does not preserve named ones.
            answers = ask_everyone(None if own is None else tuple(own), algorithm.transport, intra_node)
            measurements = [_Measurement._make(cast("tuple[float, ...]", answer)) for answer in answers if answer]
            if measurements:
                chosen = self._adapt(algorithm, measurements)
        self._measured = True
        return None if chosen == algorithm.config else chosen

    def _adapt(self, algorithm: Algorithm, measurements: list[_Measurement]) -> DecentConfig:
        """Derive the times of one round from all ranks' measurements, and choose the period and preset for them."""
        latency = min(self._min_latency, *(m.latency_seconds for m in measurements))
        self._min_latency = latency
        size = max(m.relative_size for m in measurements)
        if algorithm.uses_reducers:
            # Every worker waits for the slowest link, and the last one to arrive waits for nothing else.
            shards = {m.shard for m in measurements}
            slowest = max(min(m.transfer_seconds for m in measurements if m.shard == shard) for shard in shards)
        else:
            slowest = max(m.transfer_seconds for m in measurements)
        transfer_seconds = max(0.0, slowest - latency) / size
        step = max(*(m.step_seconds for m in measurements), 1e-9)
        codec = max(m.codec_seconds for m in measurements) / size

        # Each fragment also has a fixed cost, which would make c appear to grow with every longer period.
        parts = algorithm.parts
        codec = min(codec, self._min_codec / parts)
        if size < _USUAL_SIZE:
            self._min_codec = parts * codec

        self._advise(algorithm, step, parts * codec, parts * transfer_seconds, algorithm.transports.intra_node, size)
        blocking_step = with_rounds(step, latency + parts * transfer_seconds, parts * codec, 1, hides=False)
        # The payload has what latency leaves of a step. If that is little, smaller fragments save little time.
        effective_transfer = transfer_seconds * step / max(step - latency, latency)
        return self._choose(algorithm, step, codec, effective_transfer, 1 - step / blocking_step)

    def _seconds(self, algorithm: Algorithm, step_ended: float, shard: int) -> _Measurement | None:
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
        transfer_seconds = sum(record.wait_seconds.values())
        size = algorithm.relative_message_size()
        latency = empty_round(algorithm) if self._overlaps else 0.0
        return _Measurement(step, codec, transfer_seconds, latency, size, shard)

    def _choose(
        self, algorithm: Algorithm, step: float, codec: float, transfer_seconds: float, blocking_share: float
    ) -> DecentConfig:
        """Write the period into `param_groups`, and return the options for it. The times are those of one round.

        Args:
            blocking_share: the fraction of training time that exchanging the whole model in a blocking round at every
                step would take.
        """
        parts = algorithm.parts
        config = algorithm.config
        chosen, relative_size = self._preset_for(algorithm, step, parts * codec, parts * transfer_seconds)
        period = self.period(step, parts * codec, parts * transfer_seconds * relative_size)
        was_slow, slow = _has_outer_step(config), _has_outer_step(chosen)
        if self._chooses_preset and algorithm.gains_from_blocking:
            max_share = self._share * (1 if config.order == "fresh" else WORTH)
            blocks = period == 1 and blocking_share <= max_share and not slow
            chosen = chosen.with_preset(chosen.preset | {"order": "fresh" if blocks else "paper"})
        # If fragments of the current size fit, keep them: smaller ones would have the same fixed cost.
        if chosen == config and (
            period == parts or (self.period(step, codec, transfer_seconds) == 1 and period > WORTH * parts)
        ):
            return config
        algorithm.before_repartition()
        if slow and self._may_change_moments(config):
            algorithm.release_second_moment()
            if not _is_argmax(chosen):
                chosen = chosen.with_preset(slow_exchange(algorithm.transport.size, period))
        write(algorithm.optimizer.param_groups, {"period": period})
        if global_rank(algorithm.transport, algorithm.transport.rank) == 0:
            how = ", with momentum on the global model" if slow and not was_slow else ""
            how += ", without overlap" if chosen.preset.get("order") == "fresh" else ""
            logger.log(
                logging.INFO if slow == was_slow else logging.WARNING,
                'period="auto": after step %d workers exchange %s of the model at every step%s',
                algorithm.group[STEP],
                "all" if period == 1 else f"1/{period}",
                how,
            )
        return chosen

    def _may_change_moments(self, config: DecentConfig) -> bool:
        """Return whether the user has set none of the options that the slow-link preset depends on."""
        return self._chooses_preset and not (config.model_fields_set & _MOMENT_OPTIONS or config.outer_momentum)

    def _preset_for(
        self, algorithm: Algorithm, step: float, codec: float, transfer_seconds: float
    ) -> tuple[DecentConfig, float]:
        """Return the options with the preset for this link, and its message size relative to the current one.

        The times are those of the whole model, as in `period`.
        """
        config = algorithm.config
        if not self._may_change_moments(config):
            return config, 1.0
        size_ratio = sign_bits(adam=True) / (SPARSE_BITS if _is_argmax(config) else sign_bits(adam=False))
        if _has_outer_step(config) and self.period(step, codec, transfer_seconds * size_ratio) <= BACK_TO_SIGNS:
            return fit_preset(config, algorithm.replica), size_ratio
        if algorithm.estimates_second_moment and transfer_seconds > TO_SLOW * step:
            preset = slow_exchange(algorithm.transport.size, math.ceil(transfer_seconds / step))
            return config.with_preset(preset), 1 / size_ratio
        return config, 1.0

    def period(self, step: float, codec: float, transfer_seconds: float) -> int:
        """Return the smallest period whose exchanges fit into the share, given the times t, c and e."""
        for p in range(1, LONGEST):
            seconds = with_rounds(step, transfer_seconds, codec, p, self._overlaps)
            if seconds - step <= self._share * seconds * (1 + 1e-9):  # tolerate rounding errors
                return p
        return LONGEST

    def _advise(
        self,
        algorithm: Algorithm,
        step: float,
        codec: float,
        transfer_seconds: float,
        intra_node: Transport | None = None,
        relative_size: float = 1,
    ) -> None:
        """Log once if another method would reach DDP's loss sooner.

        The times are those of the whole model, as in `period`. The last argument is `Algorithm.relative_message_size`.
        """
        numel = sum(p.numel() for p in algorithm.replica.trainable().values())
        if algorithm.transport.rank or (intra_node is not None and intra_node.rank) or not numel:
            return
        ranks = 1 if intra_node is None else intra_node.size
        have_copies = algorithm.transports.each_holds_all
        parameters = numel if have_copies else numel * ranks  # otherwise the ranks of a host hold shards
        adam = any(map(is_adam, algorithm.replica.stepping))
        job = Job(ranks * algorithm.transport.size, parameters, max(step, 1e-6), ranks, "adamw" if adam else "sgd")
        sent = sum(algorithm.monitor.records[-1].bytes_sent.values()) * algorithm.parts * ranks / relative_size
        if not sent:
            return  # the ranks of a host take turns sending, and it was not this rank's turn
        processor = Processor(CPU_COPIES if algorithm.replica.device.type == "cpu" else GPU_COPIES)
        signs = codec * processor.copies / (FLOAT32 * numel)
        key = self._planner_key(algorithm)
        advice = sooner(job, Link(sent / max(transfer_seconds, 1e-9), latency=0.0), processor, signs, key)
        if advice is not None and advice[0] != self._advised:
            self._advised = advice[0]
            logger.info(
                "On this link, %s would reach DDP's loss %.2g times sooner. Run `decent-opt plan` for details.",
                *advice,
            )

    def _planner_key(self, algorithm: Algorithm) -> str:
        """Return the planner's name for the method in use."""
        if not algorithm.uses_reducers:
            return "signs" if self._overlaps else "parameters"
        if not _has_outer_step(algorithm.config):
            return "common"
        return "sparse" if _is_argmax(algorithm.config) else "momentum"


def _has_outer_step(config: DecentConfig) -> bool:
    """Return whether the reducers enlarge the mean update, as with the presets for slow links."""
    return bool(config.owner_momentum) or config.outer_rate != 1


def _is_argmax(config: DecentConfig) -> bool:
    return _has_outer_step(config) and bool(config.compressor == ONEBIT_ARGMAX["compressor"])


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
    return (time.perf_counter() - began) / (1 if algorithm.uses_reducers else 2)
