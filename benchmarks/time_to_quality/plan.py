"""Decide from the stored runs which runs are missing, in which order they come, and how long they will take."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Literal

from benchmarks.jsonl import Row, select
from benchmarks.markdown import markdown
from benchmarks.time_to_quality import protocol
from benchmarks.time_to_quality.protocol import ACCUMULATE, JOBS, MBITS, PLAIN, SEEDS, SWEEP, Method, methods_of

CORES = 2
EXPECTED_TRIALS = 13  # A search takes 9 runs if it starts at the best pair, and up to 3 more per move along an axis.
SMOKE_STEPS = 3


@dataclass(frozen=True)
class Cost:
    """A job's CPU seconds on a 2 GHz Xeon without bf16 instructions. They serve only to estimate the remaining time.

    Attributes:
        launch: One host's time outside of the steps and evaluations.
        step: One host's time per step, as a mean over the methods.
        evaluation: The time of all hosts for the validation split.
        megabits: What a host sends in a plain step.
    """

    launch: float
    step: float
    evaluation: float
    megabits: float


COSTS = {
    "finetune": Cost(launch=3, step=0.14, evaluation=0.7, megabits=27),
    "classify": Cost(launch=3, step=0.07, evaluation=0.7, megabits=24),
    "scratch": Cost(launch=3, step=0.1, evaluation=0.4, megabits=2.2),
}


@dataclass(frozen=True)
class Run:
    """One launch of a job. `lr` and `beta1` are None until tuning has chosen them, and `mbit` is 0 for no limit."""

    kind: Literal["tune", "quality", "time", "check", "smoke"]
    job: str
    method: str
    seed: int
    lr: float | None
    beta1: float | None
    mbit: int = 0

    @property
    def settings(self) -> Method:
        return methods_of(JOBS[self.job])[self.method]

    @property
    def hosts(self) -> int:
        return 1 if self.settings.is_alone or self.kind == "tune" else JOBS[self.job].hosts

    @property
    def has_curve(self) -> bool:
        return self.kind in ("quality", "check")

    @property
    def steps(self) -> int:
        """The optimizer steps to run. A short run follows the learning-rate schedule of a whole one."""
        short = {"time": self.settings.timed_steps, "smoke": SMOKE_STEPS}
        return short.get(self.kind, JOBS[self.job].steps // self.settings.accumulate)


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
    """Return the runs that are not stored: each job with its first seed, the other seeds, the sweep, and the times."""
    runs = []
    for seed in SEEDS:
        for job in JOBS:
            if seed == SEEDS[0]:
                runs += _trials(rows, job, PLAIN) + _trials(rows, job, ACCUMULATE)
            methods = [name for name, method in methods_of(JOBS[job]).items() if seed in method.seeds]
            runs += [Run("quality", job, name, seed, *tuned(rows, job, name)) for name in methods]
    runs.sort(key=lambda run: run.method in SWEEP)
    for mbit in MBITS:
        for job in JOBS:
            runs += [Run("time", job, name, SEEDS[0], *tuned(rows, job, name), mbit) for name in methods_of(JOBS[job])]
    runs.append(Run("check", "finetune", "sparse", SEEDS[0], *tuned(rows, "finetune", "sparse"), MBITS[0]))
    return [run for run in runs if not select(rows, **asdict(run))]


def estimated_seconds(run: Run) -> float:
    """Estimate a run's duration on an idle machine."""
    cost = COSTS[run.job]
    evaluations = protocol.EVALUATIONS + 4 if run.has_curve else 1  # The test split is larger.
    steps = run.steps * run.settings.accumulate * JOBS[run.job].hosts
    cpu_seconds = run.hosts * cost.launch + steps * cost.step + evaluations * cost.evaluation
    # The methods send about a third of the plain traffic on average.
    network_seconds = run.steps * cost.megabits / 3 / run.mbit if run.mbit else 0.0
    return cpu_seconds / min(CORES, run.hosts) + network_seconds


def describe(runs: Sequence[Run]) -> str:
    """Return a table of missing runs with their estimated time."""
    if not runs:
        return "No run is missing."
    lines = []
    for kind, job in dict.fromkeys((run.kind, run.job) for run in runs):
        group = [run for run in runs if (run.kind, run.job) == (kind, job)]
        minutes = sum(map(estimated_seconds, group)) / 60
        methods = ", ".join(dict.fromkeys(run.method for run in group))
        line = {"Kind": kind, "Job": job, "Runs": str(len(group)), "Minutes": f"{minutes:.0f}", "Methods": methods}
        lines.append(line)
    hours = sum(map(estimated_seconds, runs)) / 3600
    timed = sum(estimated_seconds(run) for run in runs if run.mbit) / 3600
    total = f"About {len(runs)} runs and {hours:.1f} hours on {CORES} idle cores, of which {timed:.1f} hours are timed."
    return f"{markdown(lines)}\n\n{total}"


def _trials(rows: Sequence[Row], job: str, method: str) -> list[Run]:
    """Return a search's next runs, and placeholders for those that it will probably add."""
    trials = select(rows, kind="tune", job=job, method=method)
    pairs = protocol.untried(JOBS[job].first_lr, trials)
    if not pairs:
        return []
    unknown = [(None, None)] * (EXPECTED_TRIALS - len(trials) - len(pairs))
    return [Run("tune", job, method, protocol.TUNING_SEED, *pair) for pair in [*pairs, *unknown]]
