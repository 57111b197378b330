"""The planner's estimates for `sparse` on replicas, beside what the all-reduce sends and what real runs took."""

from __future__ import annotations

import math
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch

from benchmarks import jsonl, sparse_plan
from decent_opt.config import DecentConfig
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.planner import message_sizes
from decent_opt.planner.extra_steps import steps_factor
from decent_opt.planner.job import Job
from decent_opt.planner.methods import Layout, Method
from decent_opt.planner.plan import ERROR, row_of
from decent_opt.planner.step_time import step
from decent_opt.sparse import fresh_and_late
from tests.planner.estimates import ALLREDUCE, ALLREDUCE_HOST_SHARDS, GPU, network

REPLICATED = Method("sparse", Layout.REPLICATED)
HOST_SHARDS = Method("sparse", Layout.HOST_SHARDS)
WIDTH = 384
LAYER = [*[(WIDTH, WIDTH)] * 4, (1024, WIDTH), (1024, WIDTH), (WIDTH, 1024)]
TUNING = Job(16, 1e9, 4.0, 8, precision="bf16-mixed", pretrained=True, accumulation=8, width=2048)
STORED = jsonl.read(sparse_plan.RESULTS)


def sent_in_a_step(rank: int, shapes: list[tuple[int, int]], period: int) -> int:
    torch.manual_seed(rank)
    weights = [torch.zeros(shape, requires_grad=True) for shape in shapes]
    optimizer = torch.optim.SGD(weights, 1e-5)
    allreduce = QuantizedAllReduce.from_config(DecentConfig(algorithm="sparse", tau=1 / period, host_size=1))
    for _ in range(5):
        sum((weight * torch.randn_like(weight)).sum() for weight in weights).backward()
        allreduce.average_([weight.grad for weight in weights], weights)
        allreduce.end_step()
        optimizer.step()
        optimizer.zero_grad()
    allreduce.close()
    return sum(allreduce.monitor.records[-1].bytes_sent.values())


@pytest.mark.parametrize(
    ("hosts", "period", "lora"), [(2, 1, 0), (2, 8, 0), (2, 64, 0), (3, 16, 0), (2, 8, 16), (2, 8, 64)]
)
def test_replicas_send_the_planned_bytes(hosts: int, period: int, lora: int, ranks) -> None:
    shapes = [(lora, WIDTH), (WIDTH, lora)] if lora else LAYER
    trained = sum(map(math.prod, shapes))
    job = Job(hosts, trained, 1.0, width=WIDTH, lora_rank=lora, adapters=trained if lora else 0)
    sent = ranks.run(sent_in_a_step, hosts, (shapes, period))
    planned = step(job, network(1), GPU, replace(REPLICATED, period=period)).sent
    assert planned == pytest.approx(sum(sent) / hosts, rel=0.08)  # The planner does not know each matrix's shape.


def test_the_planner_knows_the_bands() -> None:
    assert message_sizes.BAND_ELEMENTS == fresh_and_late.MAX_ELEMENTS


def test_the_rank_falls_with_the_bandwidth() -> None:
    rows = [row_of(TUNING, network(gbit), GPU, HOST_SHARDS) for gbit in (1, 0.4, 0.1)]
    assert [row.method.max_rank for row in rows] == [4, 2, 1]
    assert row_of(replace(TUNING, learning_rate=5e-5), network(0.1), GPU, HOST_SHARDS).method.max_rank == 4


@pytest.mark.parametrize("case", sparse_plan.CASES, ids=str)
def test_the_estimates_match_the_stored_runs(case: sparse_plan.Case) -> None:
    row = jsonl.find(STORED, asdict(case))
    planned = sparse_plan.planned(case)
    assert planned.sent == pytest.approx(row["bytes"], rel=0.1)  # The host's counter includes headers.
    if case.shards == 1:  # HSDP's four ranks lacked CPU cores.
        assert planned.seconds == pytest.approx(row["seconds"], rel=ERROR)


def test_the_manual_shows_the_stored_runs() -> None:
    page = Path(sparse_plan.__file__).with_name("MEASUREMENTS.md").read_text("utf-8")
    assert sparse_plan.table(STORED) in page


def test_the_period_reaches_64_only_at_a_low_rate_in_a_long_run() -> None:
    def period(gbit: float = 0.05, **changed: object) -> int:
        return row_of(replace(TUNING, **changed), network(gbit), GPU, REPLICATED).method.period

    assert [period(learning_rate=rate) for rate in (5e-6, 2e-5, 5e-5, 1e-4)] == [64, 16, 8, 1]
    assert period(steps=64) == 8
    assert period(gbit=100) == period(adapters=1e7, lora_rank=16) == 1


def test_slices_overlap_with_the_whole_next_step() -> None:
    def waited(accumulation: int) -> float:
        job = replace(TUNING, accumulation=accumulation)
        return step(job, network(0.4), GPU, replace(REPLICATED, period=2)).seconds - job.step

    assert waited(8) == waited(1) < 0.3  # The slices take 3 s of a step of 4 s.


def test_a_long_link_costs_a_few_round_trips_whatever_the_buckets() -> None:
    def waited(hosts: int) -> float:
        job = replace(TUNING, workers=8 * hosts)
        return step(job, network(10, latency=0.05), GPU, replace(REPLICATED, period=16)).seconds - job.step

    assert 2 * 0.05 < waited(2) < 4 * 0.05 < waited(4) < 6 * 0.05


@pytest.mark.parametrize(
    ("method", "default", "shards"), [(REPLICATED, ALLREDUCE, 1), (HOST_SHARDS, ALLREDUCE_HOST_SHARDS, 8)]
)
def test_delay_takes_four_bytes_per_parameter_of_a_gpu(method: Method, default: Method, shards: int) -> None:
    def extra(job: Job) -> float:
        ours, other = (row_of(job, network(0.1), GPU, each) for each in (method, default))
        assert ours.host_bytes == 0
        return (ours.gpu_bytes - other.gpu_bytes) * shards / job.parameters

    assert 4 < extra(TUNING) < 4.2
    assert extra(replace(TUNING, pretrained=False)) == 0


def test_extra_steps_grow_with_the_learning_rate() -> None:
    def factor(rate: float, hosts: int) -> float:
        return steps_factor(replace(TUNING, workers=8 * hosts, learning_rate=rate), replace(REPLICATED, period=8))

    assert 1 < factor(2e-6, 2) < factor(2e-5, 2) < factor(5e-5, 2) == factor(5e-5, 16) < factor(5e-5, 17) == math.inf
