"""The job, methods and formulas of PROTOCOL.md."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

from benchmarks import jsonl
from benchmarks.jsonl import Row
from benchmarks.time_to_quality.protocol import SEEDS, Job

RESULTS = jsonl.RESULTS / "second_host.jsonl"
JOB = Job(
    "Fine-tuning distilgpt2",
    "distilbert/distilgpt2",
    hosts=2,
    steps=128,
    sequences=4,
    context=64,
    vocabulary=4096,
    validation_sequences=128,
    first_lr=3e-4,
)
TEST_SEQUENCES = 256
ROUND_TRIPS = {100: 0.02, 1000: 0.0}  # seconds, by Mbit/s
BATCHES = (8, 16, 32)  # sequences
LENGTHS = (0.5, 0.7, 1.0)  # one host's tokens, relative to the job's
MORE_LENGTHS = (0.35, 1.4, 2.0)
USUAL_LR = 2e-5
SHORT_STEPS = 16
MAX_SLOWDOWN = 1.2  # of a timed run's forward pass, relative to the fastest with the same batch
MAX_ATTEMPTS = 3
UNTIMED = ("tune", "loss")  # kinds of runs
ALONE = "alone"
PLAIN = "ddp-bf16"


@dataclass(frozen=True)
class Method:
    """One row of the table.

    Attributes:
        config: The options for `decent-opt run`, or None to run without decent-opt.
        hook: The name in `benchmarks/methods.py` of what the script builds. `{}` stands for the tuned setting.
        settings: The values that tuning chooses from.
        accumulate: The number of the job's steps whose batches form one optimizer step.
    """

    label: str
    config: dict[str, Any] | None = None
    hook: str = "ddp:gradient_as_bucket_view=true"
    settings: tuple[int, ...] = ()
    accumulate: int = 1


_RIVALS_DDP = "gradient_as_bucket_view=true,init_sync=false"
METHODS = {
    PLAIN: Method("DDP, bf16 traffic", hook=f"ddp-bf16:{_RIVALS_DDP}"),
    "accumulate": Method("DDP, bf16, accumulating 4", hook=f"ddp-bf16:{_RIVALS_DDP}", accumulate=4),
    "powersgd": Method("PowerSGD, rank {}", hook=f"powersgd:rank={{}},{_RIVALS_DDP}", settings=(2, 8, 32)),
    "averaging": Method("Model averaging, period {}", hook="averager:period={}", settings=(8, 32, 64)),
    "allreduce": Method("`allreduce` (default)", {"algorithm": "allreduce"}),
    "allreduce-accumulate": Method("`allreduce`, accumulating 4", {"algorithm": "allreduce"}, accumulate=4),
    "bits2": Method("`allreduce`, 2 bits", {"algorithm": "allreduce", "bits": 2}),
    "bits2-accumulate": Method(
        "`allreduce`, 2 bits, accumulating 4", {"algorithm": "allreduce", "bits": 2}, accumulate=4
    ),
    "sparse": Method("`sparse`, tau 1/2", {"algorithm": "sparse", "tau": 0.5}),
    "pd": Method("`pd`", {"algorithm": "pd"}),
    "cpd": Method("`cpd`, period 8, unscaled", {"algorithm": "cpd", "period": 8, "scale_steps": False}),
}
ON_FOUR_HOSTS = ("powersgd", "averaging", "allreduce", "cpd")


@dataclass(frozen=True)
class Run:
    """One launch.

    Attributes:
        kind: "time" is timed, "short" is timed and extrapolated, and "loss" and "tune" are not timed.
        sequences: The sequences per host and optimizer step.
        setting: The rank or the period of a rival that has one, and otherwise 0.
        mbit: The link's bandwidth, or 0 for no limit.
    """

    kind: Literal["tune", "loss", "time", "short"]
    method: str
    hosts: int
    sequences: int
    steps: int
    lr: float
    seed: int
    setting: int = 0
    mbit: int = 0

    @property
    def is_timed(self) -> bool:
        return self.kind not in UNTIMED


def valid_rows(path: Path) -> list[Row]:
    """Return one row for each run that needs no further attempt, by rule 7 of the protocol.

    A virtual machine's speed can vary although nothing else appears in its load. Rows with the key "is_slow" were timed
    while it was slow, and rows with "has_borrowed_time" have the times of the first seed.
    """
    rows = jsonl.read(path)
    timed = [row for row in rows if row["kind"] not in UNTIMED]

    def steadiest(run: Run) -> Row | None:
        attempts = jsonl.select(timed, **asdict(run))
        if not attempts:
            return None
        best = min(attempts, key=lambda row: row["forward_seconds"])
        fastest = min(row["forward_seconds"] for row in jsonl.select(timed, sequences=run.sequences))
        if best["forward_seconds"] <= MAX_SLOWDOWN * fastest:
            return best
        if run.seed != SEEDS[0] and (first := steadiest(replace(run, seed=SEEDS[0]))):
            return first | {"seed": run.seed, "loss": best["loss"], "has_borrowed_time": True}
        return best | {"is_slow": True} if len(attempts) >= MAX_ATTEMPTS else None

    runs = dict.fromkeys(Run(*(row[field.name] for field in fields(Run))) for row in timed)
    return [*(row for row in rows if row["kind"] in UNTIMED), *filter(None, map(steadiest, runs))]


def seconds_alone(loss: float, schedules: Sequence[Row], of: str = "seconds") -> float:
    """Return the time, or another cost, in which one host reaches a loss, given its complete schedules."""
    if not math.isfinite(loss):
        return 0.0
    useful: list[Row] = []  # Nobody would run a longer schedule that ends no lower.
    for row in sorted(schedules, key=lambda row: row["steps"]):
        if not useful or row["loss"] < useful[-1]["loss"]:
            useful.append(row)
    segments = list(pairwise(useful))
    short, long = next((segment for segment in segments if segment[1]["loss"] <= loss), segments[-1])
    position = (loss - short["loss"]) / (long["loss"] - short["loss"])
    return short[of] * (long[of] / short[of]) ** position


def whole_seconds(row: Row) -> float:
    """Return the time of a timed run, extrapolated if it has taken only some of the job's steps."""
    missing_steps = JOB.steps - row["steps"] if row["kind"] == "short" else 0
    return row["seconds"] + missing_steps * row["step_seconds"]


def link_seconds(row: Row, mbit: int) -> float:
    """Return the time that a host's bytes take on a link."""
    return row["bits"] * row["parameters"] / (mbit * 1e6)
