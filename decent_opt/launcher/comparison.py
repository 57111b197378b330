"""`--compare`: measure the step time with and without decent-opt, inside the user's own run.

The launcher also compares by itself where the bandwidth cannot tell which is faster (`fast_network.py`).

    1. wait until the warm-up and the strict steps are over
    2. time some optimizer steps
    3. change to the framework's own collectives, which is harmless because they are exact
    4. let those connect, and time as many steps
    5. print both times and that of one host, and compress again unless the plain steps were at least as fast

A step's time runs from the end of its first exchange of gradients to that of the next step, so nothing is left out.
The median drops an occasional evaluation. Both kinds are timed eight steps apart, so that work which the script does in
every second or fourth step weighs the same in both. Models that take turns, as in a GAN, share a step.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from statistics import median, median_low
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist

from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS
from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.communication.votes import Polls
from decent_opt.exchange.attachment import Attachment
from decent_opt.monitoring import announcements
from decent_opt.monitoring.activity import is_first_rank
from decent_opt.monitoring.job_sinks import write_event
from decent_opt.monitoring.measurement import UNTIMED_STEPS

TIMED_STEPS = 5  # of each kind
_SETTLING_STEPS = 2  # after a change: the step in which it happens, and one that connects and allocates
CLEAR_GAIN = 1.1  # Unasked, compression stays only if it beats the noise of five steps, because it is lossy.
CERTAIN_GAIN = 3  # If the plain transfers alone take this many compressed steps, timing them would only waste time.
_STAYS_PLAIN = "compare stays plain"


class _Position(NamedTuple):
    """A model's latest step, by its own counter and by that of the comparison."""

    own: int
    shared: int


class Comparison:
    """The schedule and the verdict for models that have the same ranks. `decision.py` pauses and resumes them.

    Args:
        polls: The way to the job's other ranks, if it has any. They are asked one step before their answer is needed.
        team: The models' ranks, or none if they are the whole job.
        has_other_ranks: Returns whether this rank also trains a model with other ranks.
        bits_per_gpu: The bandwidth, if that has called for the comparison instead of the user.

    Attributes:
        step: The current step, from 1.
        is_plain: Whether the models should use the framework's collectives now.
        is_done: Whether that is final.
    """

    def __init__(
        self, polls: Polls | None, team: set[int], has_other_ranks: Callable[[], bool], bits_per_gpu: float = 0.0
    ) -> None:
        self.is_automatic = bits_per_gpu > 0
        self._bits_per_gpu = bits_per_gpu
        self._name = "the comparison" if self.is_automatic else "--compare"
        self.step = 0
        self.is_plain = False
        self.is_done = False
        self._polls = polls
        self._team = team
        self._exchanges = 0
        self._has_other_ranks = has_other_ranks
        self._positions: WeakKeyDictionary[Attachment, _Position] = WeakKeyDictionary()
        self._warm_up_steps = UNTIMED_STEPS
        self._began: dict[int, float] = {}  # by step
        self._plain_bytes: dict[int, int] = {}  # until each step
        self._trained_tensors: Counter[int] = Counter()  # by step
        self._answers: dict[str, list[float]] = {}  # this rank's, by topic
        self._ranks: set[int] = set()  # of the job, which have answered the latest poll

    def end_exchange(self, attachment: Attachment) -> None:
        """Follow a model's exchange. A new step begins when a model of the current one steps again. Collective."""
        if self.is_done:
            return
        self._exchanges += 1
        latest = self._positions.get(attachment, _Position(0, 0))
        if latest.own == attachment.steps.number:
            return
        is_new = latest.shared == self.step
        self.step += is_new
        self._positions[attachment] = _Position(attachment.steps.number, self.step)
        self._trained_tensors[self.step] += sum(parameter.requires_grad for parameter in attachment.parameters())
        if is_new:
            synchronize(attachment.device)
            self._began[self.step] = time.perf_counter()
            self._plain_bytes[self.step] = attachment.monitor.totals["gradient"].allreduce_bytes
            self._follow_schedule(attachment)

    @property
    def is_about_to_pause(self) -> bool:
        """Whether the compressed steps have been timed, and the next step will pause."""
        return not self.is_done and self.step == self._pausing_step - 1

    def adopt_earlier_verdict(self, attachment: Attachment) -> None:
        """Stay plain if other ranks have decided so before these began to train. Collective."""
        if self._polls is not None and attachment.max_over_ranks([self._polls.is_answered(_STAYS_PLAIN)])[0]:
            self.is_plain = True
            self.is_done = True

    def give_up(self, obstacle: str) -> None:
        """End without a result, unless there is one."""
        if not self.is_done:
            self.is_done = True
            self.is_plain = False
            if self._prints:  # Each set of ranks has a comparison, and may meet the same obstacle.
                line = f"{self._name} cannot measure this run, because {obstacle}; continuing with decent-opt"
                announcements.say_once(line)

    def why_unfinished(self) -> str:
        """Return the sentence for a run that has ended before the verdict."""
        if self.step <= 1:
            return "--compare measured nothing on rank 0, which saw no optimizer steps with compressed gradients."
        needed = self._plain_steps.stop
        return f"--compare needs {needed} optimizer steps whose gradients decent-opt exchanges, got {self.step}."

    # -- the schedule --------------------------------------------------------------------------------------------

    @property
    def _compressed_steps(self) -> range:
        return range(self._warm_up_steps, self._warm_up_steps + TIMED_STEPS)

    @property
    def _pausing_step(self) -> int:
        return self._compressed_steps.stop + 1

    @property
    def _plain_steps(self) -> range:
        first = self._pausing_step + _SETTLING_STEPS
        return range(first, first + TIMED_STEPS)

    @property
    def _timed_steps(self) -> tuple[range, range]:
        return self._compressed_steps, self._plain_steps

    def _follow_schedule(self, attachment: Attachment) -> None:
        if self.step == 1:
            has_collectives = attachment.has_collectives or not attachment.modules  # Horovod's reducer owns them.
            has_strict_steps = bool(attachment.sharded.active) or attachment.adapter.defers_gradients
            self._answer("start", [has_collectives, has_strict_steps])
        elif self.step == 2:
            self._start(attachment)
        elif self.step == self._pausing_step - 1:
            gain = self._minimum_gain()
            self._answer("pause", [self._has_other_ranks(), self._exchanges, -self._exchanges, -gain])
        elif self.step == self._pausing_step:
            self._pause(attachment)
        elif self.step == self._plain_steps.stop - 1:
            counts = ([self._trained_tensors[step - 1] for step in steps] for steps in self._timed_steps)
            before, after = map(median_low, counts)  # The step in which a model is replaced counts it twice.
            self._answer("change", [before != after])
        elif self.step == self._plain_steps.stop:
            self._conclude(attachment)

    def _start(self, attachment: Attachment) -> None:
        (has_collectives, has_strict_steps), self._ranks = self._maximum("start", attachment)
        if not has_collectives:
            self.is_done = True
            self._say("--compare measured nothing, because the model has nothing to compress.")
            return
        if has_strict_steps:
            self._warm_up_steps = STRICT_STEPS + _SETTLING_STEPS
        self._warm_up_steps += attachment.config.warmup_steps
        self._say(
            f"{self._name}: steps {self._pausing_step + 1} to {self._plain_steps.stop} will use "
            f"{_baseline(attachment)}, and may be slow"
        )

    def _pause(self, attachment: Attachment) -> None:
        (has_other_ranks, most_exchanges, minus_fewest, minus_gain), ranks = self._maximum("pause", attachment)
        is_apart = self._polls is not None and (ranks != self._ranks or dist.get_rank() not in ranks)
        is_apart |= most_exchanges != -minus_fewest
        self._ranks = ranks
        if has_other_ranks:
            self.give_up("its models train on different sets of ranks")
        elif attachment.max_over_ranks([is_apart])[0]:
            self.give_up("its data-parallel groups do not take their steps together")
        elif -minus_gain >= CERTAIN_GAIN:
            self.is_done = True
            self._say(
                f"{self._name} ends early: the transfers of {_baseline(attachment)} alone would take "
                f"{-minus_gain:.1f} times as long as a step does now; continuing with decent-opt"
            )
            self._say_flag()
        else:
            self.is_plain = True

    def _minimum_gain(self) -> float:
        """Return the plain engine's transfer time over the compressed step time, or 0 if the user wants both timed."""
        seconds = median(self._began[step + 1] - self._began[step] for step in self._compressed_steps)
        if not (self.is_automatic and seconds):
            return 0.0
        totals = self._plain_bytes  # The smallest step has no evaluation.
        plain_bytes = max(0, min(totals[step + 1] - totals[step] for step in self._compressed_steps))
        return 8 * plain_bytes / self._bits_per_gpu / seconds

    def _conclude(self, attachment: Attachment) -> None:
        attachment.monitor.report.skip_timing()  # The wait for this step's plain gradients would pass as compute.
        (has_changed,), _ = self._maximum("change", attachment)
        if has_changed:
            self.give_up("the trained parameters changed during the measurement")
            return
        own = [self._began[step + 1] - self._began[step] for steps in self._timed_steps for step in steps]
        self._answer("times", own)  # The first ranks to arrive measure for all, whose steps take equally long.
        seconds, _ = self._maximum("times", attachment)
        compressed = seconds[:TIMED_STEPS]
        plain = seconds[TIMED_STEPS:]
        self.is_done = True
        self.is_plain = median(plain) <= median(compressed) * (CLEAR_GAIN if self.is_automatic else 1)
        if self.is_plain and self._polls is not None:
            self._polls.answer(_STAYS_PLAIN, True)
        self._report(compressed, plain, attachment)

    # -- the other ranks -----------------------------------------------------------------------------------------

    def _answer(self, topic: str, values: list[float]) -> None:
        self._answers[topic] = values
        if self._polls is not None:
            self._polls.answer(f"compare {topic}", values)

    def _maximum(self, topic: str, attachment: Attachment) -> tuple[list[float], set[int]]:
        """Return the elementwise maximum of the job's answers, and the ranks that have given them to a poll."""
        answers = {} if self._polls is None else self._polls.read(f"compare {topic}")
        rows = [row for own in answers.values() for row in own] or [self._answers[topic]]
        return attachment.max_over_ranks(list(map(max, zip(*rows, strict=True)))), set(answers)

    def _report(self, compressed: list[float], plain: list[float], attachment: Attachment) -> None:
        baseline = _baseline(attachment)
        speedup = median(plain) / median(compressed)
        times = {"compressed_seconds": compressed, "plain_seconds": plain}
        write_event("compare", {**times, "speedup": speedup, "stays_plain": self.is_plain})
        overlaps = min(plain) <= max(compressed) and min(compressed) <= max(plain)
        caveat = ", which is within the spread" if overlaps else ""
        winner = baseline if self.is_plain else "decent-opt"
        self._say(f"{self._name}: with decent-opt, {_describe(compressed)}")
        self._say(f"{self._name}: with {baseline}, {_describe(plain)}")
        self._say(f"{self._name}: decent-opt is {speedup:.2f} times as fast{caveat}; continuing with {winner}")
        attachment.monitor.report.note_comparison(min(median(plain), median(compressed)))
        for line in attachment.monitor.report.describe_one_host():
            self._say(f"{self._name}: {line}")
        self._say_flag()

    def _say_flag(self) -> None:
        if self.is_automatic:
            usage = announcements.launcher_usage()
            flag = usage.spell_off() if self.is_plain else usage.spell(algorithm="allreduce")
            rule = f"compression stays on only for a gain of {CLEAR_GAIN - 1:.0%}"
            self._say(f"{rule}. To fix this choice for reproducible runs, use {flag}.")

    @property
    def _prints(self) -> bool:
        """Whether this is the first of the ranks that train together."""
        ranks = self._ranks if self._ranks & self._team else self._team
        return dist.get_rank() == min(ranks) if ranks else is_first_rank()

    def _say(self, sentence: str) -> None:
        if self._prints:
            announcements.say(sentence)


def _baseline(attachment: Attachment) -> str:
    return f"plain {attachment.adapter.info.name}"


def _describe(seconds: list[float]) -> str:
    return f"{median(seconds):.3g} s per step (median of {len(seconds)}, from {min(seconds):.3g} to {max(seconds):.3g})"
