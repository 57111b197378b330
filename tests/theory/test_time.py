"""The model of time against measured tables, and what has to hold whatever the constants are."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.methods import find
from decent_opt.theory.methods import DDP, SIGN_CODEC, methods
from decent_opt.theory.plan import Row, plan
from decent_opt.theory.recommendation import WORTH_IT
from decent_opt.theory.time import (
    CPU_COPIES,
    Exchange,
    Job,
    Link,
    Processor,
    seconds_per_step,
    steps_to_equal_loss,
    with_rounds,
)

# 4 emulated hosts on two cores, 5.0 million parameters, 0.275 s per step without an exchange.
JOB = Job(workers=4, parameters=5.0e6, step=0.275, optimizer="sgd")
MODEL = JOB.nbytes
PROCESSOR = Processor(CPU_COPIES, crowd=2.0)
SLOW, FAST = Link.nominal(100e6, 1e-3), Link.nominal(1e9, 0.2e-3)

# What rounds cost the processor then, in copies of the model.
DENSE, BF16, SIGN = 12, 17, 25
SIGNS, PARAMETERS = MODEL / 16, 2 * MODEL  # for the two neighbours on a ring

PLANNED = {method.name: method.exchange for method in methods(JOB)}
POWERSGD, AVERAGE = "DDP, PowerSGD rank 4", "pd, period 8, exact average"

# Seconds per step as measured, and what was run.
MEASURED = {
    "no exchange": (SLOW, 0.275, Exchange(0, 0, 0, "waits")),
    "DDP": (SLOW, 2.96, PLANNED[DDP]),
    "DDP, bf16 hook": (SLOW, 1.58, PLANNED["DDP, bf16 hook"]),
    "PowerSGD": (SLOW, 0.48, PLANNED[POWERSGD]),
    "torch's averager": (SLOW, 0.61, PLANNED[AVERAGE]),
    "ring": (SLOW, 0.74, Exchange(PARAMETERS, 1, DENSE, "waits", 8)),
    "ring, bf16 messages, 8 late": (SLOW, 0.29, Exchange(MODEL, 1, BF16, "hides", 8)),
    "one-peer, the same": (SLOW, 0.28, Exchange(MODEL / 2, 1, BF16, "hides", 8)),
    "signs, p = 8, paper": (SLOW, 0.29, Exchange(SIGNS, 1, SIGN, "hides", 8)),
    "signs, p = 8, fresh": (SLOW, 0.32, Exchange(SIGNS, 1, SIGN, "waits", 8)),
    "signs, p = 1, paper": (SLOW, 0.39, Exchange(SIGNS, 1, SIGN, "hides")),
    "signs, p = 1, fresh": (SLOW, 0.57, Exchange(SIGNS, 1, SIGN, "waits")),
    "signs, p = 2, fresh": (SLOW, 0.42, Exchange(SIGNS, 1, SIGN, "waits", 2)),
    # Both hooks send what they have to each of the three others: a quarter of the model, or its signs.
    "DDP, m/n blocks": (SLOW, 1.67, Exchange(3 * MODEL / 4, 1, DENSE, "backward")),
    "DDP, signs with error feedback": (SLOW, 0.63, Exchange(3 * MODEL / 32, 1, SIGN, "backward")),
    # The second table gives speeds: 0.49, 0.60, 0.88, 0.83 and 0.57 of no exchange.
    "1 Gbit/s: DDP": (FAST, 0.275 / 0.49, PLANNED[DDP]),
    "1 Gbit/s: DDP, bf16 hook": (FAST, 0.275 / 0.60, PLANNED["DDP, bf16 hook"]),
    "1 Gbit/s: torch's averager": (FAST, 0.275 / 0.88, PLANNED[AVERAGE]),
    "1 Gbit/s: ring": (FAST, 0.275 / 0.83, Exchange(PARAMETERS, 1, DENSE, "waits", 8)),
    "1 Gbit/s: signs, p = 1, fresh": (FAST, 0.275 / 0.57, Exchange(SIGNS, 1, SIGN, "waits")),
}


@pytest.mark.parametrize("row", MEASURED)
def test_the_formulas_are_within_a_quarter_of_what_was_measured(row: str) -> None:
    link, seconds, exchange = MEASURED[row]
    assert seconds_per_step(JOB, link, PROCESSOR, exchange) == pytest.approx(seconds, rel=0.25)


def test_a_faster_link_makes_no_step_longer() -> None:
    rates = [Link.nominal(bits, 1e-3) for bits in (1e6, 1e7, 1e8, 1e9, 1e10)]
    for exchange in PLANNED.values():
        seconds = [seconds_per_step(JOB, link, PROCESSOR, exchange) for link in rates]
        assert seconds == sorted(seconds, reverse=True)
        assert seconds[-1] >= JOB.step


def test_a_measured_all_reduce_counts_for_all_reduces_only() -> None:
    slower = replace(SLOW, all_reduce_rate=SLOW.rate / 2)
    for exchange in PLANNED.values():
        before, after = (seconds_per_step(JOB, link, PROCESSOR, exchange) for link in (SLOW, slower))
        assert (after > before) == (exchange.all_reduce or exchange.same_backend)


def test_overlapped_and_blocking_round_times() -> None:
    assert with_rounds(1.0, way=3.0, codec=0.2, period=2, hides=True) == pytest.approx(1.6)
    assert with_rounds(1.0, way=3.0, codec=0.2, period=4, hides=True) == pytest.approx(1.05)
    assert with_rounds(1.0, way=3.0, codec=0.2, period=4, hides=False) == pytest.approx(1.8)


def test_steps_to_equal_loss_are_those_of_ddp_and_of_one_worker_alone_at_the_ends() -> None:
    assert steps_to_equal_loss(0.0) == 1.0
    assert steps_to_equal_loss(0.528) == pytest.approx(4.0)


SPEEDS = Path(__file__).parents[2] / "benchmarks" / "results" / "speed.jsonl"
BENCHMARKED = {
    "cpd": "cpd",
    "cpd:period=2,parts=2": "cpd",
    "cpd:period=4,parts=4": "cpd",
    "pd": "pd, period 8",
    "ddp": DDP,
    "ddp-bf16": "DDP, bf16 hook",
    "powersgd": POWERSGD,
    "averager": AVERAGE,
}


def cells() -> list[dict[str, Any]]:
    rows = map(json.loads, SPEEDS.read_text("utf-8").splitlines())
    return [row for row in rows if row["method"] in BENCHMARKED and row["optimizer"] == "sgd"]


def conditions(cell: dict[str, Any]) -> tuple[Job, Link]:
    job = Job(cell["hosts"], 1e6 * cell["millions"], cell["alone"], optimizer="sgd")
    return job, Link.nominal(1e6 * cell["mbit"], 0.2e-3 if cell["mbit"] == 1000 else 1e-3)


def test_benchmarks_seconds_per_step() -> None:
    assert len(cells()) >= 12
    for cell in cells():
        job, link = conditions(cell)
        exchange = next(m.exchange for m in methods(job) if m.name == BENCHMARKED[cell["method"]])
        exchange = replace(exchange, period=find(cell["method"]).options.get("period", 1))
        assert seconds_per_step(job, link, PROCESSOR, exchange) == pytest.approx(cell["seconds"], rel=0.25), cell


def test_the_fastest_estimate_is_the_measured_winner() -> None:
    """Of the kinds of methods that were measured; with the losses that the planner knows."""
    jobs: dict[tuple[float, ...], list[dict[str, Any]]] = {}
    for cell in cells():
        jobs.setdefault((cell["mbit"], cell["hosts"], cell["millions"], cell["compute"]), []).append(cell)
    right = 0
    for job in jobs.values():
        measured = {BENCHMARKED[cell["method"]]: cell["seconds"] for cell in job if "period" not in cell["method"]}
        rows = [row for row in planned(job[0]) if row.method.name in measured and row.estimate]
        to_loss = {row.method.name: measured[row.method.name] * row.estimate.factor for row in rows if row.estimate}
        right += winner({row.method.name: row.to_loss for row in rows}) == winner(to_loss)
    assert len(jobs) >= 12
    assert right >= 10


def winner(to_loss: dict[str, float]) -> str:
    best = min(to_loss, key=lambda name: to_loss[name])
    return DDP if to_loss[best] * WORTH_IT >= to_loss[DDP] else best


def planned(cell: dict[str, Any]) -> list[Row]:
    return plan(*conditions(cell), PROCESSOR, SIGN_CODEC)
