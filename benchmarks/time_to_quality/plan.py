"""Decide from the stored runs which runs are missing, and in which order they come."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Literal

from benchmarks.jsonl import Row, select
from benchmarks.time_to_quality import protocol
from benchmarks.time_to_quality.protocol import ACCUMULATE, JOBS, PLAIN, SEEDS, SWEEP, Method, methods_of

SMOKE_STEPS = 3


@dataclass(frozen=True)
class Run:
    """One launch of a job. `lr` and `beta1` are None until tuning has chosen them."""

    kind: Literal["tune", "quality", "smoke"]
    job: str
    method: str
    seed: int
    lr: float | None
    beta1: float | None

    @property
    def settings(self) -> Method:
        return methods_of(JOBS[self.job])[self.method]

    @property
    def hosts(self) -> int:
        return 1 if self.settings.is_alone or self.kind == "tune" else JOBS[self.job].hosts

    @property
    def steps(self) -> int:
        """The optimizer steps to run."""
        return SMOKE_STEPS if self.kind == "smoke" else JOBS[self.job].steps // self.settings.accumulate


def fingerprint(job: str, method: str) -> str:
    """Return a hash of a run's settings, which keeps the runs of different protocols apart."""
    settings = (JOBS[job], methods_of(JOBS[job]).get(method), protocol.EVALUATIONS)
    return hashlib.sha256(repr(settings).encode()).hexdigest()[:8]


def tuned(rows: Sequence[Row], job: str, method: str) -> tuple[float, float] | tuple[None, None]:
    """Return a method's learning rate and beta1, if their search has ended."""
    baseline = PLAIN if methods_of(JOBS[job])[method].accumulate == 1 else ACCUMULATE
    trials = select(rows, kind="tune", job=job, method=baseline)
    if protocol.untried(JOBS[job].first_lr, trials):
        return None, None
    best = protocol.best_trial(trials)
    return best["lr"], best["beta1"]


def missing(rows: Sequence[Row]) -> list[Run]:
    """Return the runs that are not stored: each job with its first seed, the other seeds, and the sweep."""
    runs = []
    for seed in SEEDS:
        for job in JOBS:
            if seed == SEEDS[0]:
                runs += _trials(rows, job, PLAIN) + _trials(rows, job, ACCUMULATE)
            methods = [name for name, method in methods_of(JOBS[job]).items() if seed in method.seeds]
            runs += [Run("quality", job, name, seed, *tuned(rows, job, name)) for name in methods]
    runs.sort(key=lambda run: run.method in SWEEP)
    return [run for run in runs if not select(rows, **asdict(run))]


def _trials(rows: Sequence[Row], job: str, method: str) -> list[Run]:
    """Return a search's next runs."""
    pairs = protocol.untried(JOBS[job].first_lr, select(rows, kind="tune", job=job, method=method))
    return [Run("tune", job, method, protocol.TUNING_SEED, *pair) for pair in pairs]
