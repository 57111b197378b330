"""The jobs, methods and formulas of PROTOCOL.md."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, ClassVar, Literal

from benchmarks import jsonl
from benchmarks.jsonl import Row
from benchmarks.time_to_quality.protocol import Job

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
TRAINER_RESULTS = jsonl.RESULTS / "second_host_trainer.jsonl"
TRAINER_JOB = Job(
    "Fine-tuning one block of SmolLM2 with the Trainer",
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    hosts=2,
    steps=200,
    sequences=32,
    context=128,
    vocabulary=2048,
    validation_sequences=128,
    first_lr=2e-4,
    layers=1,
)
BITS_PER_STEP = 0.35  # per parameter, which that job's link carries while a host computes a step
WEIGHT_RMS = 0.136  # of distilgpt2
TEST_SEQUENCES = 256
TUNED_LR = JOB.first_lr
USUAL_LR = 2e-5
CORES = 2
HOSTS = (4, 2)
MBIT = 100  # for a host with a whole core
ROUND_TRIP = 0.02  # seconds
LENGTHS = (1.0, 0.7, 0.5, 0.35)  # one host's tokens, relative to those of all hosts
LOSS_PER_DOUBLING = 0.075  # of one host's time, at the tuned rate
ALONE = "alone"
PLAIN = "ddp"
REFERENCE = "cpd"
PAIR = ("sparse", REFERENCE)  # a row that was added later, and the one that is timed again beside it

Settings = dict[str, float]


@dataclass(frozen=True)
class Method:
    """One row of a comparison.

    Attributes:
        config: The method for `decent-opt run`, or None to run without decent-opt.
        hook: The name in `benchmarks/methods.py` of what the script builds.
        choices: The ordered values among which tuning chooses each setting.
        start: The settings from which tuning starts.
        defaults: The library's settings, which replace the tuned ones at the usual rate.
        tuned_as: The method whose tuned settings this one takes.
        short_steps: The number of steps that are timed, if the others are extrapolated.
        has_fixed_work: Whether all settings compute the same.
        overlaps: Whether the traffic overlaps with compute.
        scales_lr: Whether the script's learning rate is multiplied by the square root of the number of hosts.
        on_two_hosts: Whether the comparisons of two hosts include this row.
        is_added_later: Whether it is timed only in pairs, and never in the turns of one host.
    """

    label: str
    config: str | None = None
    hook: str = "ddp:gradient_as_bucket_view=true"
    choices: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    start: Settings = field(default_factory=dict)
    defaults: Settings = field(default_factory=dict)
    tuned_as: str | None = None
    short_steps: int | None = None
    has_fixed_work: bool = True
    overlaps: bool = False
    scales_lr: bool = False
    on_two_hosts: bool = True
    is_added_later: bool = False


_PERIODS = (16, 32, 64, 128)
_DILOCO = {"period": _PERIODS, "outer_lr": (0.4, 0.7, 1.0, 1.4), "outer_momentum": (0.0, 0.5, 0.9)}
_OUTER_STEP = {"outer_lr": 0.7, "outer_momentum": 0.9}  # of the paper, and of torchft's example
_RIVALS_DDP = "gradient_as_bucket_view=true,init_sync=false"
ONE_HOST = Method("One host", choices={"sequences": (8, 16)}, start={"sequences": 8}, has_fixed_work=False)
METHODS = {
    "cpd": Method("`cpd`", "cpd"),
    "sparse": Method("`sparse`", "sparse", is_added_later=True),
    "streaming": Method(
        "Streaming DiLoCo",
        hook="diloco:fragments=4",
        choices=_DILOCO,
        start={"period": 32, "outer_lr": 1.0, "outer_momentum": 0.5},
        defaults=_OUTER_STEP,
        overlaps=True,
    ),
    "diloco": Method(
        "DiLoCo",
        hook="diloco:fragments=1",
        choices=_DILOCO,
        start={"period": 64, "outer_lr": 1.0, "outer_momentum": 0.5},
        defaults=_OUTER_STEP,
        on_two_hosts=False,
    ),
    "averaging": Method("Model averaging", hook="averager:", choices={"period": _PERIODS}, start={"period": 64}),
    "averaging-scaled": Method("Model averaging, lr x √hosts", hook="averager:", tuned_as="averaging", scales_lr=True),
    "powersgd": Method(
        "PowerSGD",
        hook=f"powersgd:{_RIVALS_DDP}",
        choices={"rank": (1, 2, 8, 32)},
        start={"rank": 2},
        defaults={"rank": 1},
        has_fixed_work=False,
        on_two_hosts=False,
    ),
    "allreduce": Method("`allreduce` (default)", "allreduce", short_steps=16),
    PLAIN: Method("DDP, bf16 traffic", hook=f"ddp-bf16:{_RIVALS_DDP}", short_steps=4),
}


_LONG_PERIODS = {"choices": {"period": (20, 40, 100, 200)}, "start": {"period": 100}}  # They divide the job's steps.
TRAINER_METHODS = {
    "sparse": replace(METHODS["sparse"], is_added_later=False),
    "cpd": METHODS["cpd"],
    "streaming": replace(METHODS["streaming"], **_LONG_PERIODS),
    "averaging-scaled": replace(METHODS["averaging-scaled"], tuned_as=None, **_LONG_PERIODS),
    "powersgd": replace(METHODS["powersgd"], start={"rank": 1}, defaults={}, on_two_hosts=True),
    "allreduce": METHODS["allreduce"],
}


@dataclass(frozen=True)
class Comparison:
    """The rows that are timed in turns, and compared with the same runs of one host.

    Attributes:
        script: The module that a host runs.
        rows: The job's methods.
    """

    hosts: int
    lr: float
    job: ClassVar[Job] = JOB
    script: ClassVar[str] = "benchmarks.second_host.script"
    rows: ClassVar[Mapping[str, Method]] = METHODS

    @property
    def mbit(self) -> int:
        return MBIT * CORES // self.hosts

    @property
    def link(self) -> str:
        """Its description in the report."""
        return f"{self.mbit} Mbit/s"

    @property
    def is_at_usual_rate(self) -> bool:
        """Whether the user wants DDP's result, so that a lower loss gets no credit."""
        return self.lr != TUNED_LR

    @property
    def tuned_in(self) -> Comparison:
        """The comparison whose runs choose the rivals' settings."""
        return Comparison(self.hosts, TUNED_LR)

    @property
    def methods(self) -> list[str]:
        return [
            name
            for name, method in self.rows.items()
            if (method.on_two_hosts or self.hosts > 2)
            and (self.is_at_usual_rate or not method.scales_lr)
            and not method.is_added_later
        ]

    def method(self, name: str) -> Method:
        """Return a method, or the row of one host."""
        return ONE_HOST if name == ALONE else self.rows[name]


class TrainerComparison(Comparison):
    """A comparison in the job with a GPU's proportions, whose link follows the machine's speed."""

    job = TRAINER_JOB
    script = "benchmarks.second_host.trainer_script"
    rows = TRAINER_METHODS

    @property
    def link(self) -> str:
        return f"{BITS_PER_STEP} bit per parameter and step"

    @property
    def tuned_in(self) -> Comparison:
        return TrainerComparison(2, self.lr)


COMPARISONS = [Comparison(hosts, lr) for hosts in HOSTS for lr in (USUAL_LR, TUNED_LR)]
TRAINER_COMPARISONS: list[Comparison] = [TrainerComparison(hosts, TRAINER_JOB.first_lr) for hosts in sorted(HOSTS)]


def comparison_of(hosts: int, lr: float) -> Comparison:
    """Return the comparison of a run. No two jobs share a learning rate."""
    return TrainerComparison(hosts, lr) if lr == TRAINER_JOB.first_lr else Comparison(hosts, lr)


@dataclass(frozen=True)
class Run:
    """One launch.

    Attributes:
        kind: "time" and "pair" run on the slow link. "tune" is scored on the validation split.
        hosts: The comparison's hosts, also for a run of one host.
        lr: The comparison's learning rate.
    """

    kind: Literal["tune", "loss", "time", "pair"]
    method: str
    hosts: int
    lr: float
    seed: int
    steps: int = JOB.steps
    settings: dict[str, Any] = field(default_factory=dict)

    @property
    def is_timed(self) -> bool:
        return self.kind in ("time", "pair")

    @property
    def workers(self) -> int:
        return 1 if self.method == ALONE else self.hosts

    @property
    def sequences(self) -> int:
        """The sequences per host and step."""
        return self.settings.get("sequences", self.comparison.job.sequences)

    @property
    def comparison(self) -> Comparison:
        return comparison_of(self.hosts, self.lr)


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
    """Return the time of a timed run on several hosts, extrapolated if it has taken only some of the job's steps."""
    steps = comparison_of(row["hosts"], row["lr"]).job.steps
    return row["seconds"] + (steps - row["steps"]) * row["step_seconds"]


def tuning_score(row: Row, trials: Sequence[Row], alone: Sequence[Row]) -> float:
    """Return a cost of one of a method's tuning runs, which rises with its time to a given loss.

    Args:
        alone: One host's tuning runs.
    """
    comparison = comparison_of(row["hosts"], row["lr"])
    method = comparison.method(row["method"])
    cpu_seconds = min(trial["cpu_seconds"] for trial in trials) if method.has_fixed_work else row["cpu_seconds"]
    compute = cpu_seconds * row["hosts"] / CORES
    if isinstance(comparison, TrainerComparison):
        link = row["bits"] / BITS_PER_STEP * min(run["step_seconds"] for run in alone) / row["hosts"]
    else:
        link = row["bits"] * row["parameters"] / (comparison.mbit * 1e6)
    seconds = max(compute, link) if method.overlaps else compute + link
    if not math.isfinite(row["loss"]):
        return math.inf
    if comparison.is_at_usual_rate:
        return seconds / seconds_alone(max(row["loss"], min(run["loss"] for run in alone)), alone, of="steps")
    return row["loss"] + LOSS_PER_DOUBLING * math.log2(seconds)
