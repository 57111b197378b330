"""The measured loss of each method, and how similar a job is to the measured runs.

The data is in `studies.json`, which `python -m benchmarks.studies` generates from the benchmark results.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from importlib.resources import files

from decent_opt.theory.methods import CPD, CYCLIC
from decent_opt.theory.time import Job

FAR = 1.0
"""A job whose `Study.distance` from the nearest run exceeds this gets a range instead of a point estimate."""

OTHER = 2.0
"""The distance for another optimizer, or for fine-tuning versus pretraining. Each matters more than a 10x size."""


@dataclass(frozen=True)
class Study:
    """A comparison of one method with DDP, over runs that differ only in their seeds.

    Attributes:
        method: The method's `Method.key`.
        period: The number of steps in which the whole model is exchanged once.
        factor: The steps needed to reach DDP's loss, relative to DDP.
        task: A description of the task.
        source: The file in benchmarks/results.
        loss_gap: The final loss minus DDP's, as a cross-entropy in nats.
    """

    method: str
    period: int
    factor: float
    task: str
    optimizer: str
    pretrained: bool
    parameters: int
    steps: int
    workers: int
    seeds: int
    source: str
    loss_gap: float = 0.0

    def distance(self, job: Job, workers: int) -> float:
        """Return the distance to a job: the orders of magnitude in parameters, steps and workers, plus `OTHER` terms.

        Args:
            workers: The number of replicas that the job synchronizes.
        """
        ratios = job.parameters / self.parameters, job.steps / self.steps, workers / self.workers
        others = (self.optimizer != job.optimizer) + (self.pretrained != job.pretrained)
        return sum(abs(math.log10(ratio)) for ratio in ratios) + OTHER * others

    def factor_at(self, period: int, growth: float) -> float:
        """Extrapolate `factor` to another period. The result is at least 1: no method is assumed to beat DDP per step.

        Args:
            growth: The increase of log(factor) per additional step in the period.
        """
        return max(1.0, max(1.0, self.factor) * math.exp(growth * (period - self.period)))


@dataclass(frozen=True)
class Estimate:
    """The estimated number of steps that a method needs to reach DDP's loss, relative to DDP.

    Attributes:
        factor: The estimate from the nearest study, at least 1.
        least, most: The range over all studies of the method. `most` is None if they give no upper bound.
        nearest: The nearest study, or None for DDP itself.
        distance: The job's distance from that study.
    """

    factor: float
    least: float
    most: float | None
    nearest: Study | None
    distance: float

    @property
    def is_far(self) -> bool:
        """Whether the job is so far from all studies that `factor` is only a guess."""
        return self.distance > FAR


ITSELF = Estimate(1.0, 1.0, 1.0, None, 0.0)
"""The estimate for DDP itself."""


@cache
def studies() -> tuple[Study, ...]:
    """Return all studies in `studies.json`."""
    text = files("decent_opt.theory").joinpath("studies.json").read_text("utf-8")
    return tuple(Study(**row) for row in json.loads(text))


def studies_at(method: str, period: int, optimizer: str) -> list[Study]:
    """Return a method's studies at this period, or else at the next longer one that was tested, or at the longest.

    Studies with another optimizer count only if there are no others.
    """
    found = [study for study in studies() if study.method == method]
    found = [study for study in found if study.optimizer == optimizer] or found
    return [study for study in found if study.period == _tested_period(found, period)]


def _tested_period(found: Sequence[Study], period: int) -> int:
    periods = sorted(study.period for study in found)
    return next((other for other in periods if other >= period), max(periods, default=period))


def worst_study(job: Job, method: str, period: int, workers: int) -> Study | None:
    """Return the comparable study in which a method needed the most steps, or None if there is none.

    A study is comparable if it has the job's optimizer, and fine-tunes if the job does. Studies count up to the job's
    period and number of workers, each rounded up to one that was tested. Beyond twice the most workers, none does.
    """
    kind = (method, job.optimizer, job.pretrained)
    alike = [study for study in studies() if (study.method, study.optimizer, study.pretrained) == kind]
    found = [study for study in alike if study.period <= _tested_period(alike, period)]
    if not any(workers <= 2 * study.workers for study in found):
        return None
    most_workers = min((study.workers for study in found if study.workers >= workers), default=workers)
    return max((study for study in found if study.workers <= most_workers), key=lambda study: study.factor)


def growth(found: Sequence[Study]) -> float | None:
    """Return the steepest slope of log(factor) against the period in any task, or None if none has two periods."""
    series = defaultdict[tuple[object, ...], list[Study]](list)
    for study in found:
        series[study.task, study.optimizer, study.source].append(study)
    slopes = []
    for runs in series.values():
        short, long = min(runs, key=lambda study: study.period), max(runs, key=lambda study: study.period)
        if long.period > short.period:
            slopes.append(math.log(max(1.0, long.factor) / max(1.0, short.factor)) / (long.period - short.period))
    return max(0.0, *slopes) if slopes else None


def estimate(job: Job, method: str, period: int, workers: int) -> Estimate | None:
    """Estimate a method's steps to DDP's loss from the measured runs.

    Returns None if the method has no studies, if the period is more than twice the longest measured one, or if it was
    not measured and there is no slope to extrapolate with. `cpd` is not extrapolated: what its period costs depends on
    the learning rate, so the period only adds to the distance.

    Args:
        period: The number of steps in which the whole model is exchanged once.
        workers: The number of replicas that the job synchronizes.
    """
    found = [study for study in studies() if study.method == method]
    if method == CYCLIC:  # Each share was measured.
        found = [study for study in found if study.period == period]
    tried, slope = {study.period for study in found}, growth(found)
    if method == CPD:
        slope = 0.0
    elif not found or period > 2 * max(tried) or (slope is None and period not in tried):
        return None

    def away(study: Study) -> float:
        return study.distance(job, workers) + abs(math.log10(period / study.period))

    nearest = min(found, key=away)
    factors = [study.factor_at(period, slope or 0.0) for study in found]
    most = max(factors) if len(found) > 1 and max(factors) > 1 else None
    return Estimate(nearest.factor_at(period, slope or 0.0), min(factors), most, nearest, away(nearest))
