"""The planner's starts and saves, on a link that takes a second for one bit per parameter."""

from dataclasses import astuple, replace
from typing import Any

import pytest

from benchmarks import jsonl
from benchmarks.whole_job import LONG_LINK_RANKS, LONG_LINK_RESULTS, LONG_LINK_ROUND_TRIP
from decent_opt.theory.methods import Method, in_layout, methods
from decent_opt.theory.time import Job, Link
from decent_opt.theory.whole_job import outside_steps

JOB = Job(workers=2, parameters=8e9, step=1.0, pretrained=True, precision="bf16")


def bits(job: Job, method: Method) -> tuple[float, ...]:
    return astuple(outside_steps(in_layout(job, method.mixes), Link(1e9, 0.0), method, job.hosts))


@pytest.mark.parametrize(
    ("settings", "plain", "ours"),
    [
        ({}, (16, 48, 0, 48), (0, 32, 0, 48)),
        ({"single_host": True}, (0, 0, 0, 0), (0, 0, 0, 0)),
        ({"engine": "zero2"}, (16, 48, 0, 112), (0, 32, 0, 112)),
        ({"engine": "zero3"}, (56, 72, 24, 136), (0, 32, 0, 112)),
        ({"engine": "zero3", "pretrained": False}, (16, 16, 24, 136), (24, 24, 0, 112)),
        ({"engine": "fsdp2", "trainer": True}, (48, 64, 0, 96), (0, 32, 0, 96)),
        ({"engine": "fsdp2"}, (0, 32, 0, 48), (8, 40, 0, 48)),
    ],
)
def test_the_default_and_its_plain_engine(settings: dict[str, Any], plain: tuple, ours: tuple) -> None:
    job = replace(JOB, **settings)
    found = [method for method in methods(job) if method.mixes == ("world" if job.engine else "ranks")]
    assert bits(job, next(method for method in found if method.baseline)) == plain
    assert bits(job, next(method for method in found if method.is_default)) == ours


@pytest.mark.parametrize(("family", "average"), [("pd", 32), ("cpd", 4.7)])
def test_local_steps_average_the_replicas_and_save_the_moments_of_each_worker(family: str, average: float) -> None:
    method = next(
        method for method in methods(JOB) if method.local_steps and method.options and method.family == family
    )
    assert bits(JOB, method) == pytest.approx((0, 32, average, average + 16 + 2 * 32))


@pytest.mark.parametrize("row", jsonl.read(LONG_LINK_RESULTS), ids=lambda row: row["job"])
def test_the_latency_of_a_start_and_a_save_is_that_of_the_benchmark(row: jsonl.Row) -> None:
    job = Job(2 * LONG_LINK_RANKS, 1e3, 1.0, LONG_LINK_RANKS, pretrained=True)
    method = next(method for method in methods(job) if method.is_default)
    found = outside_steps(job, Link(1e9, LONG_LINK_ROUND_TRIP / 2), method, job.hosts)
    assert found.start_local / 2 < row["start"]["seconds"] < 2 * found.start_local  # Engines connect 4 to 9 groups.
    assert found.save_local == pytest.approx(row["save"]["seconds"], rel=0.3)
