"""The jobs, methods and rules of PROTOCOL.md. Stored runs are valid only for the values that they were made with."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks import jsonl
from benchmarks.jsonl import Row

RESULTS = jsonl.RESULTS / "time_to_quality.jsonl"
SEEDS = (0, 1, 2)
TUNING_SEED = 100
BETAS = (0.2, 0.6, 0.8, 0.9, 0.95, 0.975)  # Each doubles the momentum's horizon.
EVALUATIONS = 20
PLAIN = "plain"
ACCUMULATE = "accumulate"
SPARSE_MBIT = 10  # On an unlimited link, the preset of `sparse` would always send whole gradients.


@dataclass(frozen=True)
class Job:
    """A model with its data and schedule.

    Attributes:
        pretrained: The model's name on the Hugging Face Hub, or None for a new GPT-2 of `width` and `layers`.
        sequences: The sequences per host and step, of `context` input tokens each.
        first_lr: The learning rate at which tuning starts.
        classes: The number of labels, or 0 for a language model, which is masked if it is pretrained.
        is_sharded: Whether the job uses FSDP2 and computes in bf16, instead of DDP and float32.
    """

    title: str
    pretrained: str | None
    hosts: int
    steps: int
    sequences: int
    context: int
    vocabulary: int
    validation_sequences: int
    first_lr: float
    classes: int = 0
    is_sharded: bool = False
    width: int = 0
    layers: int = 0


JOBS = {
    "finetune": Job(
        "Fine-tuning a masked language model, FSDP2 on 2 hosts",
        "google/bert_uncased_L-2_H-128_A-2",
        hosts=2,
        steps=240,
        sequences=8,
        context=64,
        vocabulary=4096,
        validation_sequences=256,
        first_lr=1e-3,
        is_sharded=True,
    ),
    "classify": Job(
        "Fine-tuning BERT-Tiny, DDP on 4 hosts",
        "google/bert_uncased_L-2_H-128_A-2",
        hosts=4,
        steps=240,
        sequences=8,
        context=32,
        vocabulary=4096,
        validation_sequences=1000,
        first_lr=5e-4,
        classes=8,
    ),
    "scratch": Job(
        "GPT from scratch, DDP on 2 hosts",
        None,
        hosts=2,
        steps=400,
        sequences=64,
        context=32,
        vocabulary=512,
        validation_sequences=1000,
        first_lr=6e-3,
        width=64,
        layers=2,
    ),
}


@dataclass(frozen=True)
class Method:
    """One row of a job's table.

    Attributes:
        config: The options for `decent-opt run`, or None to run without decent-opt.
        hook: The name in `benchmarks/methods.py` of DDP with one of torch's hooks. It replaces the job's layout.
        accumulate: The number of the job's steps whose batches form one optimizer step.
        is_alone: Whether one host trains on the batches of all hosts.
    """

    label: str
    config: dict[str, Any] | None = None
    hook: str | None = None
    accumulate: int = 1
    is_alone: bool = False
    seeds: tuple[int, ...] = SEEDS


SWEEP = {
    f"sparse-{period}-{share:g}": Method(
        f"`sparse`, tau 1/{period}, share {share:g}", {"algorithm": "sparse", "tau": 1 / period, "weight_share": share}
    )
    for period in (4, 8)
    for share in (1.0, 0.05)
}


def methods_of(job: Job) -> dict[str, Method]:
    """Return a job's methods in the order of its table."""
    plain_hook = None if job.is_sharded else "ddp-bf16"
    rivals = {
        PLAIN: Method("Plain, bf16 traffic", hook=plain_hook),
        ACCUMULATE: Method("Plain, accumulating 4", hook=plain_hook, accumulate=4),
        "alone": Method("One host, whole batch", is_alone=True),
        "powersgd-4": Method("DDP, PowerSGD rank 4", hook="powersgd:rank=4"),
        "powersgd-16": Method("DDP, PowerSGD rank 16", hook="powersgd:rank=16"),
    }
    ours = {
        "allreduce": Method("`allreduce` (default)", {"algorithm": "allreduce"}),
        "allreduce-accumulate": Method("`allreduce`, accumulating 4", {"algorithm": "allreduce"}, accumulate=4),
        "bits2": Method("`allreduce`, 2 bits", {"algorithm": "allreduce", "bits": 2}),
        "sparse": Method(f"`sparse`, at {SPARSE_MBIT} Mbit/s", {"algorithm": "sparse"}),
        "sparse-half": Method("`sparse`, tau 1/2", {"algorithm": "sparse", "tau": 0.5}),
        "onebit": Method("`onebit`", {"algorithm": "onebit"}),
        "cpd": Method("`cpd`", {"algorithm": "cpd", "period": 8}),  # "auto" would choose 1 on these unlimited links.
        "pd": Method("`pd`", {"algorithm": "pd"}, seeds=SEEDS[:1]),
        "blocks": Method("`blocks`", {"algorithm": "blocks"}, seeds=SEEDS[:1]),
    }
    if job.pretrained:
        del ours["sparse"]
    if job.is_sharded:
        return rivals | {"ddp-bf16": Method("DDP, bf16 hook", hook="ddp-bf16")} | ours | SWEEP
    del ours["sparse-half"]  # `benchmarks/sparse_replicas.py` has the fixed shares of replicas.
    return rivals | ours


def best_trial(trials: Sequence[Row]) -> Row:
    """Return the tuning run with the best final validation score. The loss breaks ties in accuracy."""

    def order(trial: Row) -> tuple[float, float]:
        score = trial["validation"][-1]
        if not math.isfinite(score["loss"]):
            return math.inf, trial["lr"]  # If all runs diverge, the search moves to lower rates.
        return -score.get("accuracy", 0.0), score["loss"]

    return min(trials, key=order)


def untried(first_lr: float, trials: Sequence[Row]) -> list[tuple[float, float]]:
    """Return the pairs (lr, beta1) around the best trial that have no run yet. Tuning ends when there are none."""
    center = best_trial(trials) if trials else {"lr": first_lr, "beta1": 0.8}
    index = BETAS.index(center["beta1"])
    betas = sorted(BETAS[max(0, index - 1) : index + 2], key=lambda beta: beta != center["beta1"])
    pairs = [(center["lr"] * factor, beta) for beta in betas for factor in (1, 2, 0.5)]
    tried = {(trial["lr"], trial["beta1"]) for trial in trials}
    return [pair for pair in pairs if pair not in tried]
