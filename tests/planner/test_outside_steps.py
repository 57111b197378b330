"""The planner's starts and saves, on a link that takes a second for one bit per parameter."""

from dataclasses import astuple, replace
from typing import Any

import pytest

from benchmarks import jsonl
from benchmarks.whole_job import LONG_LINK_RANKS, LONG_LINK_RESULTS, LONG_LINK_ROUND_TRIP
from decent_opt.planner.hardware import Link
from decent_opt.planner.job import Job
from decent_opt.planner.methods import Method
from decent_opt.planner.whole_job import outside_steps
from tests.planner.estimates import ALLREDUCE, ALLREDUCE_SHARDED, CPD, DDP, FSDP

JOB = Job(workers=2, parameters=8e9, step=1.0, pretrained=True, precision="bf16")


def bits(job: Job, method: Method) -> tuple[float, ...]:
    return astuple(outside_steps(method.applied_to(job), Link(1e9, 0.0), method))


@pytest.mark.parametrize(
    ("settings", "plain", "ours"),
    [
        ({}, (16, 48, 0, 48), (0, 32, 0, 48)),
        ({"gpus_per_host": 2}, (0, 0, 0, 0), (0, 0, 0, 0)),
        ({"engine": "zero2"}, (16, 48, 0, 112), (0, 32, 0, 112)),
        ({"engine": "zero3"}, (56, 72, 24, 136), (0, 32, 0, 112)),
        ({"engine": "zero3", "pretrained": False}, (16, 16, 24, 136), (24, 24, 0, 112)),
        ({"engine": "fsdp2", "trainer": True}, (48, 64, 0, 96), (0, 32, 0, 96)),
        ({"engine": "fsdp2"}, (0, 32, 0, 48), (8, 40, 0, 48)),
    ],
)
def test_the_default_and_its_plain_engine(settings: dict[str, Any], plain: tuple, ours: tuple) -> None:
    job = replace(JOB, **settings)
    assert bits(job, FSDP if job.engine else DDP) == plain
    assert bits(job, ALLREDUCE_SHARDED if job.engine else ALLREDUCE) == ours


def test_cpd_averages_the_replicas_and_saves_the_moments_of_each_worker() -> None:
    assert bits(JOB, CPD) == pytest.approx((0, 32, 4.7, 4.7 + 16 + 2 * 32))


@pytest.mark.parametrize("row", jsonl.read(LONG_LINK_RESULTS), ids=lambda row: row["job"])
def test_the_latency_of_a_start_and_a_save_is_that_of_the_benchmark(row: jsonl.Row) -> None:
    job = Job(2 * LONG_LINK_RANKS, 1e3, 1.0, LONG_LINK_RANKS, pretrained=True)
    found = outside_steps(job, Link(1e9, LONG_LINK_ROUND_TRIP / 2), ALLREDUCE)
    assert found.start_local / 2 < row["start"]["seconds"] < 2 * found.start_local  # Engines connect 4 to 9 groups.
    assert found.save_local == pytest.approx(row["save"]["seconds"], rel=0.3)
