"""`period="auto"`: exchange at every step the largest fragment of the model that fits into a share of training time.

    t  seconds of a step without exchanges
    c  codec seconds: the time to encode and decode the whole model
    e  transfer seconds: the time that the messages of the whole model take
    s  seconds of a step with exchanges, from `theory.time.with_rounds`, as in `decent-opt plan`
    p  the smallest period with  s - t <= share s;  1/p of the model is exchanged at every step

With Adam and no other options, the preset is chosen as well: the default, or `slow_exchange` for long periods. If the
share covers a whole round, rounds become blocking, because with many workers a mean that arrives one step late raises
the loss.

The workers measure these times in a few rounds, at growing intervals. In such a round they wait for their messages
immediately, which changes no values, and use the times of the slowest worker. If the planner would choose another
method for the measured link, rank 0 logs it.
"""

from __future__ import annotations

import json
import logging
import math
import statistics
import time
from typing import cast

import torch

from decent_opt.algorithms.adam.detect import is_adam
from decent_opt.algorithms.base import Algorithm
from decent_opt.algorithms.presets import SPARSE, default_preset, is_slow_link_preset, leaves_moments_open
from decent_opt.communication import Transport, global_rank
from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import slow_exchange
from decent_opt.config.values import share_of_pace
from decent_opt.state.consistency import ask_everyone
from decent_opt.state.param_groups import PRESET, ROUND, STEP, write
from decent_opt.theory.memory import SPARSE_BITS, sign_bits
from decent_opt.theory.plan import sooner
from decent_opt.theory.time import CPU_COPIES, FLOAT32, GPU_COPIES, Job, Link, Processor, with_rounds

logger = logging.getLogger(__name__)

LONGEST = 1000  # the longest period, in steps; a link that needs more is unusable
SELDOM = 256  # rounds between measurements, after the initial ones in rounds 2, 4, 8, ... of a process
WORTH = 0.8  # hysteresis: a shorter period is adopted only if it is at most this fraction of the current one

TO_SLOW, BACK_TO_SIGNS = 5.5, 4.0
"""Thresholds for switching to the slow-link preset and back, in steps that a 1-bit exchange of the whole model takes.

At 3 steps the default reached a lower final loss than `slow_exchange`, and at 6 steps a higher one.
"""


class AutoPeriod:
    """Measures step and exchange times on one worker, and sets its period.

    Args:
        share: the fraction of training time that exchanges may take.
        hides: whether messages overlap with the next steps.
        asked: the user's options if the preset may be chosen too, else None.
    """

    def __init__(self, share: float, hides: bool, asked: DecentConfig | None = None) -> None:
        self._share, self._hides, self._asked = share, hides, asked
        self._rounds = 0
        self._advised = ""
        self._since, self._steps = 0.0, list[float]()  # start of this step; step times since the last measurement
        self._latency = self._codec = math.inf  # the minima so far; the second is c
        self._measured = True  # whether this step had a measurement; if so, timing restarts with the next

    @classmethod
    def of(cls, config: DecentConfig, asked: DecentConfig | None = None) -> AutoPeriod | None:
        """Create the tuner for these options, or return None if they specify a fixed period."""
        share = share_of_pace(config.period)
        hides = config.algorithm == "cpd" and (asked or config).order == "paper"  # a preset's order is chosen here
        return None if share is None else cls(share, hides, asked)

    @staticmethod
    def _measures(round: int) -> bool:
        return round.bit_count() == 1 or round % SELDOM == 0

    def end_step(self, device: torch.device) -> float:
        """Return the time at which the local step ended. Before a measuring round, synchronize the device first."""
        if device.type == "cuda" and self._measures(self._rounds + 1):
            torch.cuda.synchronize(device)
        return time.perf_counter()

    def count_step(self, step_ended: float) -> None:
        """Record the duration of a step. Call this after every step and its exchange.

        Args:
            step_ended: the result of `end_step` for this step.
        """
        self._steps = [] if self._measured else [*self._steps[-SELDOM:], step_ended - self._since]
        self._since, self._measured = time.perf_counter(), False

    def after_round(self, algorithm: Algorithm, step_ended: float) -> None:
        """Take a measurement if one is due, then set the period and possibly the preset. Collective.

        Args:
            step_ended: the result of `end_step` before the round.
        """
        self._rounds += 1
        if not self._measures(self._rounds):
            return
        algorithm.finish_round()
        intra_node = algorithm.transports.intra_node  # the ranks of a host must choose the same period
        # The first round is not representative, because it allocates and compiles.
        asked = self._rounds > 1 and not self._measured
        part = intra_node.rank if intra_node is not None and algorithm.config.shard_state else 0
        answers = (
            ask_everyone(self._seconds(algorithm, step_ended, part), algorithm.transport, intra_node) if asked else []
        )
        if everyone := cast("list[tuple[float, ...]]", list(filter(None, answers))):
            steps, codecs, ways, latencies, lengths, parts = zip(*everyone, strict=True)
            self._latency = latency = min(self._latency, *latencies)
            # With reducers every worker waits for the slowest link, and the last to arrive waits for nothing else.
            shortest = (min(way for way, its in zip(ways, parts, strict=True) if its == one) for one in set(parts))
            way = max(0.0, max(shortest if algorithm.uses_reducers else ways) - latency) / max(lengths)
            step, codec = max(*steps, 1e-9), max(codecs) / max(lengths)
            # Each fragment also has a fixed cost, which would make c appear to grow with every longer period.
            codec = min(codec, self._codec / algorithm.parts)
            if max(lengths) < 1.1:
                self._codec = algorithm.parts * codec
            self._advise(algorithm, step, algorithm.parts * codec, algorithm.parts * way, intra_node, max(lengths))
            waiting = with_rounds(step, latency + algorithm.parts * way, algorithm.parts * codec, 1, hides=False)
            # The payload has what latency leaves of a step. If that is little, smaller fragments save little time.
            self._choose(algorithm, step, codec, way * step / max(step - latency, latency), 1 - step / waiting)
        self._measured = True

    def _seconds(self, algorithm: Algorithm, step_ended: float, part: int) -> tuple[float, ...] | None:
        """Return this rank's measurement of the last round.

        Returns None after an exact average, and on a rank whose shard of the model is frozen.
        """
        records = algorithm.monitor.records
        if not records or records[-1].kind != "gossip" or not algorithm.replica.mixed:
            return None
        step, record = usual([*self._steps, step_ended - self._since]), records[-1]
        if algorithm.replica.device.type != "cpu":  # in unsynchronized steps the host may have run ahead
            step = max(step, step_ended - self._since)
        codec, way = record.encode_seconds + record.decode_seconds, sum(record.wait_seconds.values())
        length = algorithm.relative_message_size()
        return step, codec, way, empty_round(algorithm) if self._hides else 0.0, length, part

    def _choose(self, algorithm: Algorithm, step: float, codec: float, way: float, waiting: float) -> None:
        """Choose the period and the preset, and write them into `param_groups`. The times are those of one round.

        Args:
            waiting: the fraction of training time that a blocking exchange of the whole model at every step would take.
        """
        now, rule = algorithm.parts, algorithm.group[PRESET]
        better, length = self._rule_for(algorithm, step, now * codec, now * way)
        period = self.period(step, now * codec, now * way * length)
        if algorithm.gains_from_blocking and better is not None and self._chooses_order:
            most = self._share * (1 if algorithm.config.order == "fresh" else WORTH)
            better = with_order(better, waits=period == 1 and waiting <= most)
        # If fragments of the current size fit, keep them: smaller ones would have the same fixed cost.
        if better == rule and (period == now or (self.period(step, codec, way) == 1 and period > WORTH * now)):
            return
        algorithm.before_repartition()
        was_slow, slow = is_slow_link_preset(rule), is_slow_link_preset(better)
        if slow:
            algorithm.release_second_moment()
        write(algorithm.optimizer.param_groups, {"period": period})
        if self._asked is not None and slow and better != SPARSE:
            better = json.dumps(slow_exchange(algorithm.transport.size, period))
        algorithm.group[PRESET] = better
        if global_rank(algorithm.transport, algorithm.transport.rank) == 0:
            how = ", with a momentum of the common model" if slow and not was_slow else ""
            how += ", and wait for it" if "order" in json.loads(better or "{}") else ""
            logger.log(
                logging.INFO if slow == was_slow else logging.WARNING,
                'period="auto": after step %d workers exchange %s of the model at every step%s',
                *(algorithm.group[STEP], "all" if period == 1 else f"1/{period}", how),
            )

    @property
    def _chooses_order(self) -> bool:
        return self._asked is not None and "order" not in self._asked.model_fields_set

    def _rule_for(self, algorithm: Algorithm, step: float, codec: float, way: float) -> tuple[str | None, float]:
        """Return the preset for this link, and its message size relative to that of the current preset.

        The times are those of the whole model, as in `period`.
        """
        rule = algorithm.group[PRESET]
        if self._asked is None or rule is None or not leaves_moments_open(self._asked):
            return rule, 1.0
        longer = sign_bits(adam=True) / (SPARSE_BITS if rule == SPARSE else sign_bits(adam=False))
        if is_slow_link_preset(rule) and self.period(step, codec, way * longer) <= BACK_TO_SIGNS:
            return default_preset(self._asked, algorithm.replica), longer
        if algorithm.estimates_second_moment and way > TO_SLOW * step:
            return json.dumps(slow_exchange(algorithm.transport.size, math.ceil(way / step))), 1 / longer
        return rule, 1.0

    def period(self, step: float, codec: float, way: float) -> int:
        """Return the smallest period whose exchanges fit into the share, given the times t, c and e."""
        for p in range(1, LONGEST):
            seconds = with_rounds(step, way, codec, p, self._hides)
            if seconds - step <= self._share * seconds * (1 + 1e-9):  # tolerate rounding errors
                return p
        return LONGEST

    def _advise(
        self,
        algorithm: Algorithm,
        step: float,
        codec: float,
        way: float,
        intra_node: Transport | None = None,
        length: float = 1,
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
        sent = sum(algorithm.monitor.records[-1].bytes_sent.values()) * algorithm.parts * ranks / length
        if not sent:
            return  # the ranks of a host take turns sending, and it was not this rank's turn
        processor = Processor(CPU_COPIES if algorithm.replica.device.type == "cpu" else GPU_COPIES)
        signs = codec * processor.copies / (FLOAT32 * numel)
        key = "common" if algorithm.uses_reducers else "signs" if self._hides else "parameters"
        if key == "common" and is_slow_link_preset(algorithm.group[PRESET]):
            key = "sparse" if algorithm.group[PRESET] == SPARSE else "momentum"
        better = sooner(job, Link(sent / max(way, 1e-9), latency=0.0), processor, signs, key)
        if better is not None and better[0] != self._advised:
            self._advised = better[0]
            logger.info(
                "on this link %s would be at DDP's loss %.2g times sooner; `decent-opt plan` says more about it",
                *better,
            )


def with_order(rule: str, waits: bool) -> str:
    """Return the preset, as JSON, with blocking or overlapped rounds. Slow-link presets always overlap."""
    options = {name: value for name, value in json.loads(rule).items() if name != "order"}
    return json.dumps({**options, "order": "fresh"} if waits and not is_slow_link_preset(rule) else options)


def usual(steps: list[float]) -> float:
    """Return the mean of these step times, ignoring steps that an evaluation or a checkpoint has prolonged."""
    limit = 3 * statistics.median_low(steps)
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
        out, back = ({peer: torch.zeros(8, dtype=torch.uint8) for peer in peers} for _ in range(2))
        transport.post(out, back, algorithm.group[ROUND] - 1).wait()
    return (time.perf_counter() - began) / (1 if algorithm.uses_reducers else 2)
