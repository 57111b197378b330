"""Derive the planner's extra steps from the stored losses.

    python -m benchmarks.studies          prints the tables of decent_opt/planner/extra_steps.py

A method whose loss is higher than DDP's after equal steps needs more steps. `second_host` measures how many, for `cpd`
on two and four hosts. For the other figures, the loss is assumed to fall linearly in the logarithm of the steps, with
the slope between two plain runs of different lengths on the same task.
"""

from __future__ import annotations

import math
from itertools import accumulate
from statistics import mean, median

from benchmarks import jsonl, sparse_replicas, sparse_shares
from benchmarks.second_host import plan
from benchmarks.second_host.protocol import HOSTS, TUNED_LR, USUAL_LR, WEIGHT_RMS, Comparison
from benchmarks.second_host.protocol import RESULTS as TIMED_RUNS
from benchmarks.sparse_shares import Case, loss_of, steps_to_equal_loss
from benchmarks.time_to_quality import protocol
from decent_opt.planner.message_sizes import interpolated

USUAL_RATE_RUNS = jsonl.RESULTS / "usual_rate.jsonl"
WORKERS = (2, 4, 8, 16)

# Learning rates relative to the weights' RMS. The usual rate of `second_host` is a little below BERT-Tiny's.
USUAL_RATE, TUNED_RATE, HIGH_RATE = 2e-4, round(TUNED_LR / WEIGHT_RMS, 4), 1e-2


def cpd_steps() -> dict[float, dict[int, float]]:
    """Return the steps of fine-tuning with `cpd` relative to DDP, for each relative rate and number of workers."""
    high = {"model": "BERT-Tiny", "lr": 1e-3, "sequences": 4}
    usual = high | {"lr": 2e-5}
    # On two workers, the tuned job of `time_to_quality` has the larger gap, and a period of 8.
    high_gaps = {2: _tuned_gap("finetune", "cpd")} | {n: _gap(high, n, 1) for n in (8, 16)}
    measured = {
        USUAL_RATE: _timed_steps(USUAL_LR) | _factors({n: _gap(usual, n, 32) for n in (8, 16)}, _usual_per_doubling()),
        TUNED_RATE: _timed_steps(TUNED_LR),
        HIGH_RATE: _factors(high_gaps, _per_doubling("finetune")),
    }
    on_hosts = {rate: {n: interpolated(n, factors) for n in WORKERS} for rate, factors in measured.items()}
    # Beyond four hosts, the tuned rate's factor is assumed to grow as one between the two other rates does.
    between = {n: interpolated(TUNED_RATE, {r: on_hosts[r][n] for r in (USUAL_RATE, HIGH_RATE)}) for n in WORKERS}
    on_hosts[TUNED_RATE] |= {n: on_hosts[TUNED_RATE][4] * between[n] / between[4] for n in (8, 16)}
    # No run is taken to beat one at a lower rate, or on fewer workers.
    return {
        rate: {
            n: round(max(on_hosts[r][m] for r in on_hosts if r <= rate for m in WORKERS if m <= n), 2) for n in WORKERS
        }
        for rate in on_hosts
    }


def cpd_steps_from_scratch() -> dict[int, float]:
    """Return the steps of `cpd` relative to DDP for a new model, for each number of workers."""
    scratch = {"model": "new GPT", "lr": 6e-3, "sequences": 8}
    gaps = {2: _tuned_gap("scratch", "cpd")} | {n: _gap(scratch, n, 1) for n in (8, 16)}
    return _factors(gaps, _per_doubling("scratch"))


def sparse_steps() -> dict[int, float]:
    """Return the steps of `sparse` relative to plain FSDP2 for each 1 / tau. Whole gradients have only its 2 bits.

    The runs without a spread give a cautious estimate. Those with it took fewer steps, but had only two hosts.
    """
    rows = jsonl.read(sparse_shares.UNSPREAD_RESULTS)
    found = {1: steps_to_equal_loss(_tuned_gap("finetune", "bits2"), _per_doubling("finetune"))}
    for slices in (2, 4, 8, 16):
        found[slices] = sparse_shares.step_factor(Case("finetune", True, sparse_shares.USUAL_RATE, slices, 240), rows)
    return {slices: round(factor, 2) for slices, factor in found.items()}


def sparse_steps_of_replicas() -> dict[float, float]:
    """Return the steps of `sparse` relative to DDP at each relative rate, in the worst run at that rate or below.

    Only BERT-Tiny with AdamW has a known slope, at its usual rate and at higher ones. Its runs count up to the highest
    rate at which the preset delays. No run is taken to beat whole gradients.
    """
    rows = jsonl.select(jsonl.read(sparse_replicas.RESULTS), model="BERT-Tiny", optimizer="AdamW", texts="Bible")
    job = ("lr", "workers", "steps", "sequences", "seed")
    factors = [(0.0, sparse_steps()[1])]
    for row in jsonl.select(rows, method="sparse"):
        plain = jsonl.find(rows, {key: row[key] for key in job} | {"method": "DDP"})
        slope = _usual_per_doubling() if row["lr"] == 2e-5 else _per_doubling("finetune")
        factors.append((row["lr"], steps_to_equal_loss(row["loss"]["Bible"] - plain["loss"]["Bible"], slope)))
    rates = {USUAL_RATE: 2e-5, 0.001: 1e-4, 0.003: 3e-4}
    return {rate: round(max(factor for lr, factor in factors if lr <= most), 2) for rate, most in rates.items()}


def _usual_per_doubling() -> float:
    """Return by how much twice the steps lower BERT-Tiny's plain loss at a usual learning rate."""
    usual = {"model": "BERT-Tiny", "lr": 2e-5, "sequences": 4}
    short, long = (_loss(usual, "DDP", 4, steps=steps) for steps in (160, 1000))
    return (short - long) / math.log2(1000 / 160)


def _timed_steps(lr: float) -> dict[int, float]:
    """Return the steps of `cpd` in `second_host`, relative to one host with DDP's batch and the same loss."""
    rows = jsonl.read(TIMED_RUNS)
    runs = {hosts: plan.results(rows, "cpd", Comparison(hosts, lr)) for hosts in sorted(HOSTS)}
    return {hosts: max(1.0, median(run["steps_factor"] for run in found)) for hosts, found in runs.items()}


def _gap(task: jsonl.Row, workers: int, period: int) -> float:
    return _loss(task, "cpd", workers, options={"period": period}) - _loss(task, "DDP", workers)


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
    print(f"CPD_STEPS = {cpd_steps()}")
    print(f"CPD_STEPS_FROM_SCRATCH = {cpd_steps_from_scratch()}")
    print(f"SPARSE_STEPS = {sparse_steps()}")
    print(f"SPARSE_STEPS_OF_REPLICAS = {sparse_steps_of_replicas()}")
