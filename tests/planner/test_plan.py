"""The planner recommends the soonest way to the loss, which may be plain training or fewer hosts."""

from __future__ import annotations

import itertools
import math
from dataclasses import replace

import pytest

from benchmarks import studies
from decent_opt.planner import extra_steps
from decent_opt.planner.extra_steps import steps_factor
from decent_opt.planner.job import Job
from decent_opt.planner.plan import WORTH_IT, on_hosts, plan
from tests.planner.estimates import ALLREDUCE, CPD, GPU, SPARSE, network

TUNING = {"precision": "bf16-mixed", "pretrained": True, "accumulation": 8}
SMALL = Job(2, 1e9, 4.0, **TUNING)
MEDIUM = Job(16, 8e9, 4.0, 8, engine="zero3", **TUNING)
LARGE = Job(32, 60e9, 30.0, 8, engine="zero3", **TUNING)


def answer(job: Job, gbit: float) -> tuple[str, int]:
    row = plan(job, network(gbit), GPU)[0]
    assert row.fits
    return row.method.algorithm, row.job.hosts


@pytest.mark.parametrize("job", [SMALL, MEDIUM, LARGE])
def test_allreduce_by_default_and_sparse_on_a_slow_link(job: Job) -> None:
    assert answer(job, 20) == ("allreduce", job.hosts)
    assert answer(job, 1) == ("sparse", job.hosts)


def test_identical_replicas_are_preferred_until_cpd_is_clearly_faster() -> None:
    rows = plan(SMALL, network(0.1), GPU)
    cpd = next(row for row in rows if row.method.algorithm == "cpd")
    assert rows[0].method.is_sparse_on_replicas and cpd.seconds < rows[0].seconds
    assert answer(SMALL, 0.02) == answer(replace(SMALL, pretrained=False), 0.3) == ("cpd", 2)


def test_plain_training_where_no_method_pays() -> None:
    assert answer(replace(SMALL, step=100.0), 10) == ("plain", 2)
    assert answer(SMALL, 0.001) == ("plain", 1)
    assert answer(replace(MEDIUM, offload=True, optimizer="sgd"), 0.1) == ("plain", 1)


def test_a_script_with_ddp_is_asked_to_shard_only_for_a_method_that_does_not_fit_otherwise() -> None:
    job = Job(16, 1e9, 4.0, 8, **TUNING)
    assert not any(row.method.is_sharded for row in plan(job, network(1), GPU))
    rows = plan(replace(job, parameters=3e9), network(0.1), GPU)
    assert (rows[0].method.algorithm, rows[0].method.is_sharded) == ("cpd", True)
    assert not any(row.method.is_sharded for row in rows if not row.method.changes_training)


@pytest.mark.parametrize("gbit", [0.1, 1, 25])
@pytest.mark.parametrize("job", [SMALL, MEDIUM, LARGE, replace(SMALL, pretrained=False)])
def test_more_hosts_never_make_the_answer_much_slower(job: Job, gbit: float) -> None:
    answers = [plan(on_hosts(job, hosts), network(gbit), GPU)[0] for hosts in (1, 2, 3, 4, 8)]
    seconds = [row.seconds_to_loss for row in answers if row.fits]
    assert len(seconds) >= 2
    assert all(more <= WORTH_IT * fewer for fewer, more in itertools.combinations(seconds, 2))


def test_a_row_needs_both_kinds_of_memory() -> None:
    best = plan(LARGE, network(20), GPU)[0]
    for limit in ({"memory": best.gpu_bytes - 1}, {"host_memory": best.host_bytes - 1}):
        rows = plan(LARGE, network(20), replace(GPU, **limit))
        assert not next(row for row in rows if (row.job, row.method) == (best.job, best.method)).fits


def test_the_extra_steps_are_those_of_the_stored_runs() -> None:
    assert studies.cpd_steps() == extra_steps.CPD_STEPS
    assert studies.cpd_steps_from_scratch() == extra_steps.CPD_STEPS_FROM_SCRATCH
    assert studies.sparse_steps() == extra_steps.SPARSE_STEPS
    assert studies.sparse_steps_of_replicas() == extra_steps.SPARSE_STEPS_OF_REPLICAS


def test_cpd_needs_more_steps_at_a_higher_rate_and_on_more_hosts() -> None:
    def factor(rate: float, hosts: int = 2, **changed: object) -> float:
        return steps_factor(replace(SMALL, learning_rate=rate, workers=hosts, **changed), CPD)

    assert 1 == factor(1e-6) < factor(2e-5) < factor(1e-4) < factor(3e-4) == pytest.approx(1.2)
    assert factor(2e-5) < factor(2e-5, 4) < factor(2e-5, 16) < factor(2e-5, 17) == math.inf
    assert factor(2e-4, weight_rms=0.2) == pytest.approx(factor(2e-5))
    assert factor(2e-4, adapters=SMALL.parameters / 100) == pytest.approx(factor(2e-5))
    assert factor(1e-6, pretrained=False) == factor(1e-6, optimizer="sgd") == pytest.approx(1.2)
    assert steps_factor(SMALL, ALLREDUCE) == 1 < steps_factor(SMALL, SPARSE)


def test_the_learning_rate_can_change_the_answer() -> None:
    job = Job(8, 1e9, 4.0, **TUNING)
    assert answer(replace(job, learning_rate=2e-6), 3) == ("sparse", 8)
    assert answer(replace(job, learning_rate=3e-4), 3) == ("allreduce", 8)
