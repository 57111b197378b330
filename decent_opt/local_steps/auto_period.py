"""`period="auto"`: fit the period to the link, as the smallest power of two whose exchanges are nearly free.

Every step sends one fragment of the model, so a longer period makes the messages smaller, but not fewer. Only the costs
that grow with the message count: its transfer must hide behind a step, and its codec time must stay within a share of
the step. Blocking rounds have that share for both. If the link's latency alone is too long, rounds take several steps.

A run starts with the smallest fragments, which suit any link, and chooses after its third step. Later measurements are
rare, and two in a row must ask for a change. The period and the number of fragments are in `param_groups`. Changing
them between two rounds loses nothing, because the state of the rounds is per parameter and not per fragment.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from functools import partial
from typing import NamedTuple, cast

import torch

from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.communication.link_probe import LinkProbe, MaxOverRanks, rung
from decent_opt.config import DecentConfig
from decent_opt.config.values import HEADROOM, LONGEST_AUTO_PERIOD, parts_for, share_of_pace
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.description import message_bytes
from decent_opt.local_steps.state.param_groups import ROUND, STEP
from decent_opt.local_steps.state.period_fit import Fit, fit_in_force, write_fit
from decent_opt.monitoring.announcements import with_details
from decent_opt.monitoring.wording import format_seconds
from decent_opt.replica.transports import ask_everyone

# The steps from the first round to the first measurement, to the second, and between later ones. The first step is not
# timed, because it allocates and compiles. The second measurement corrects a choice for which the next two were slow.
FIRST_GAP = 2
SECOND_GAP = 16
GAP = 200
TIMED_STEPS = 7  # before a measurement. Their median ignores evaluations and saves.

_MAX_LATENCY_SHARE = 0.75  # of the time that a round has
# Shorter times are mostly the scheduler's, and too noisy to act on.
_MIN_LATENCY = 0.005
_MIN_TRANSFER = 0.001
_MAX_STEPS_PER_ROUND = 8
_LONGEST_UNCOMPRESSED = 1024


class Times(NamedTuple):
    """The seconds of a step without its round, of an empty message, and of the whole model's transfer and codec."""

    step: float
    latency: float
    transfer: float
    codec: float


def fit_period(times: Times, config: DecentConfig, current: Fit) -> Fit:
    """Return the period and the number of fragments for these times. A measured fit is kept if it is close enough."""
    share = share_of_pace(config.period)
    assert share is not None
    overlaps = config.algorithm != "pd" and config.order == "paper"
    allowed = times.step * share / (1 - share)
    budget = HEADROOM * (times.step + allowed) if overlaps else allowed  # the link's seconds per step

    latency = times.latency if times.latency > _MIN_LATENCY else 0.0
    transfer = times.transfer if times.transfer > _MIN_TRANSFER else 0.0
    steps_before = current.period // current.parts if current.is_measured else None
    steps_per_round = rung(latency / (_MAX_LATENCY_SHARE * budget), _MAX_STEPS_PER_ROUND, steps_before)

    # The payload has what latency leaves. If that is nothing, fragments that take a fraction of it are small enough.
    latency /= steps_per_round
    room = max(budget - latency, latency * (1 / _MAX_LATENCY_SHARE - 1))
    need = max(transfer / room, times.codec / allowed) if overlaps else (transfer + times.codec) / room
    longest = _LONGEST_UNCOMPRESSED if config.algorithm == "pd" else LONGEST_AUTO_PERIOD
    period = max(steps_per_round, rung(need, longest, current.period if steps_per_round == steps_before else None))
    return Fit(period, period // steps_per_round, is_measured=True)


class AutoPeriod:
    """Times one worker's steps and link, and sets its period, unless the options or the script have fixed it.

    Attributes:
        max_over_shards: includes the other shards of this replica, if the worker's transports do not reach them.
    """

    def __init__(self) -> None:
        self.max_over_shards: MaxOverRanks = list
        self._is_announced = False
        self._codec_seconds: float | None = None
        self.restart()

    def restart(self) -> None:
        """Forget the measurements, but not the period. All ranks call this together, and then count steps alike."""
        self._probe = LinkProbe()
        self._steps_left: int | None = None  # until the next measurement; None before the first round
        self._step_began = 0.0
        self._step_times: deque[float] = deque(maxlen=TIMED_STEPS)
        self._shortest_step = math.inf
        self._measurements = 0
        self._was_unfit = False

    def regroup(self, algorithm: Algorithm) -> None:
        """Restart with other workers, from the period of the one that is furthest ahead. Collective among them."""
        self.restart()
        if isinstance(algorithm.config.period, str):
            own = fit_in_force(algorithm.optimizer)
            answers = algorithm.transport.gather((algorithm.group[STEP], own and tuple(own)))
            if fit := max(answers, key=lambda answer: answer[0])[1]:
                write_fit(algorithm.optimizer, Fit._make(fit))

    def begin_step(self) -> None:
        """Start timing a step, after the last one's round."""
        self._step_began = time.perf_counter()

    def end_step(self, device: torch.device) -> None:
        """Stop timing a step, before its round. Only the last steps before a measurement wait for the device."""
        if self._steps_left is not None:
            self._steps_left -= 1
            if self._steps_left <= TIMED_STEPS:
                synchronize(device)
            self._step_times.append(time.perf_counter() - self._step_began)

    def before_round(self, algorithm: Algorithm) -> None:
        """Take a measurement if one is due, and change the period if necessary. Collective in that case."""
        current = fit_in_force(algorithm.optimizer)
        if current is None:
            self._steps_left = None
        elif self._steps_left is None:
            self._steps_left = FIRST_GAP
        elif self._steps_left <= 0:
            algorithm.finish_round()
            self._refit(algorithm, current, self._measure(algorithm))

    def _refit(self, algorithm: Algorithm, current: Fit, times: Times) -> None:
        fit = fit_period(times, algorithm.config, current)
        self._measurements += 1
        if fit != current and current.is_measured and not self._was_unfit:
            self._was_unfit = True
            self._steps_left = TIMED_STEPS + 1
            return
        self._was_unfit = False
        self._steps_left = SECOND_GAP if self._measurements == 1 else GAP
        if fit != current:
            write_fit(algorithm.optimizer, fit)
        if fit != current or not self._is_announced:
            self._is_announced = True
            _announce(algorithm, current, fit, times)

    def _measure(self, algorithm: Algorithm) -> Times:
        """Return the times of the slowest ranks, which are the same on all ranks."""
        max_over_ranks = partial(self.max_over_ranks, algorithm)
        if self._codec_seconds is None:
            self._codec_seconds = algorithm.codec_seconds_per_element()
        codec = self._codec_seconds * sum(p.numel() for p in algorithm.replica.trainable().values())
        nbytes = message_bytes(algorithm) / algorithm.transports.senders
        # This is also a barrier, so that no wait for a straggler is taken for the link's time.
        step, codec, nbytes = max_over_ranks([statistics.median_low(self._step_times), codec, nbytes])

        # A busy host makes steps longer for a while. Only a faster link should shorten the period.
        step = max(min(step, self._shortest_step), 1e-9)
        if len(self._step_times) == TIMED_STEPS:
            self._shortest_step = step

        transport = algorithm.transport
        peers = algorithm.neighbors(algorithm.group[ROUND])
        receivers, senders = list(peers.send), list(peers.receive)
        device = algorithm.replica.device if algorithm.config.message_path == "device" else torch.device("cpu")
        link = self._probe.measure(transport, receivers, senders, round(nbytes), step / 2, device, max_over_ranks)
        algorithm.monitor.report.add_traffic(self._probe.sent_bytes)
        return Times(step, link.latency, link.transfer, codec)

    def max_over_ranks(self, algorithm: Algorithm, values: list[float]) -> list[float]:
        """Return the maximum of each value over all ranks of all workers. Collective."""
        answers = cast("list[list[float]]", ask_everyone(values, algorithm.transport, algorithm.transports.intra_node))
        return self.max_over_shards([max(column) for column in zip(*answers, strict=True)])


def _announce(algorithm: Algorithm, before: Fit, fit: Fit, times: Times) -> None:
    """Print the period, its reason, and the options that fix it."""
    config = algorithm.config
    report = algorithm.monitor.report
    options: dict[str, object] = {"algorithm": config.algorithm, "period": fit.period}
    if fit.parts != (config.parts or parts_for(fit.period)):
        options["parts"] = fit.parts
    choice = f"period {fit.period}"
    if before.is_measured and fit != before:
        choice += f" instead of {before.period} after step {algorithm.group[STEP]}"
    step, latency, transfer, codec = (format_seconds(round(seconds, 4)) for seconds in times)
    reasons = f"a step takes {step}; the whole model takes {transfer} to send"
    if times.codec:
        reasons += f" and {codec} to encode and decode"
    if fit.parts < fit.period:
        reasons += f"; the latency is {latency}"
    report.note(
        with_details(f"chose {choice} for this network; to keep it fixed, use {report.spell(**options)}", reasons)
    )
