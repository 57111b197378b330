"""Derive the planner's extra steps from the stored losses.

    python -m benchmarks.studies          prints the tables of decent_opt/theory/extra_steps.py

A method whose loss is higher than DDP's after equal steps needs more steps. The loss is assumed to fall linearly in the
logarithm of the steps, with the slope between two plain runs of different lengths on the same task.
"""

from __future__ import annotations

import math
from itertools import accumulate
from statistics import mean

from benchmarks import jsonl, sparse_shares
from benchmarks.sparse_shares import Case, loss_of, steps_to_equal_loss
from benchmarks.time_to_quality import protocol

USUAL_RATE_RUNS = jsonl.RESULTS / "usual_rate.jsonl"


def cpd_steps() -> dict[str, dict[int, float]]:
    """Return the steps of `cpd` relative to DDP, for each kind of training and number of workers."""
    tuned = {"model": "BERT-Tiny", "lr": 1e-3, "sequences": 4}
    usual = tuned | {"lr": 2e-5}
    scratch = {"model": "new GPT", "lr": 6e-3, "sequences": 8}
    short, long = (_loss(usual, "DDP", 4, steps=steps) for steps in (160, 1000))

    def gap(task: jsonl.Row, workers: int, period: int) -> float:
        return _loss(task, "cpd", workers, options={"period": period}) - _loss(task, "DDP", workers)

    # On two workers, the tuned jobs of `time_to_quality` have the larger gaps, and a period of 8.
    return {
        "usual rate": _factors({n: gap(usual, n, 32) for n in (2, 8, 16)}, (short - long) / math.log2(1000 / 160)),
        "high rate": _factors(
            {2: _tuned_gap("finetune", "cpd")} | {n: gap(tuned, n, 1) for n in (8, 16)}, _per_doubling("finetune")
        ),
        "from scratch": _factors(
            {2: _tuned_gap("scratch", "cpd")} | {n: gap(scratch, n, 1) for n in (8, 16)}, _per_doubling("scratch")
        ),
    }


def sparse_steps() -> dict[int, float]:
    """Return the steps of `sparse` relative to plain FSDP2 for each 1 / tau. Whole gradients have only its 2 bits."""
    rows = jsonl.read(sparse_shares.RESULTS)
    found = {1: steps_to_equal_loss(_tuned_gap("finetune", "bits2"), _per_doubling("finetune"))}
    for slices in (2, 4, 8, 16):
        found[slices] = sparse_shares.step_factor(Case("finetune", True, sparse_shares.USUAL_RATE, slices, 240), rows)
    return {slices: round(factor, 2) for slices, factor in found.items()}


def _loss(task: jsonl.Row, method: str, workers: int, **changes: object) -> float:
    """Return the mean over the seeds of a run of `usual_rate`."""
    fixed = {"optimizer": "AdamW", "steps": 160, "lora": "", "texts": "Bible", "method": method, "workers": workers}
    return mean(row["loss"]["Bible"] for row in jsonl.select(jsonl.read(USUAL_RATE_RUNS), **(task | fixed | changes)))


def _tuned_gap(job: str, method: str) -> float:
    """Return a method's loss minus the plain one in `time_to_quality`, as a mean over the seeds."""
    rows = jsonl.select(jsonl.read(protocol.RESULTS), kind="quality", job=job)
    plain = {row["seed"]: row["test"]["loss"] for row in jsonl.select(rows, method=protocol.PLAIN)}
    return mean(row["test"]["loss"] - plain[row["seed"]] for row in jsonl.select(rows, method=method))


def _per_doubling(job: str) -> float:
    """Return by how much twice the steps lower a job's plain loss at a high learning rate."""
    rows = jsonl.read(sparse_shares.RESULTS)
    case = next(case for case in sparse_shares.CALIBRATED if case.job == job and case.lr > sparse_shares.USUAL_RATE)
    return loss_of(case.half_as_long, rows) - loss_of(case.plain, rows)


def _factors(gaps: dict[int, float], per_doubling: float) -> dict[int, float]:
    """Convert gaps into steps. No run is taken to beat DDP, or to beat a run on fewer workers."""
    rising = accumulate((max(0.0, gap) for gap in gaps.values()), max)
    return {n: round(steps_to_equal_loss(gap, per_doubling), 2) for n, gap in zip(gaps, rising, strict=True)}


if __name__ == "__main__":
    print(f"CPD_STEPS = {cpd_steps()}\nSPARSE_STEPS = {sparse_steps()}")
