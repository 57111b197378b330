"""The planner's time and memory for sharded models: engines, the cache, offloading and Muon."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks import jsonl
from decent_opt.allreduce.sharded.held import MAX_MICRO_BATCHES
from decent_opt.planner import host_memory, memory
from decent_opt.planner.hardware import Link
from decent_opt.planner.job import FORWARD, Job
from decent_opt.planner.methods import Method, methods
from decent_opt.planner.plan import Row, row_of
from tests.planner.estimates import ALLREDUCE_HOST_SHARDS, ALLREDUCE_SHARDED, FSDP, GPU, HSDP, SPARSE, network

JOB = Job(16, 7e9, 5.5, 8, precision="bf16-mixed", engine="fsdp2")
LINK = network(10)


def row(method: Method, **changed: object) -> Row:
    return row_of(replace(JOB, **changed), LINK, GPU, method)


@pytest.mark.parametrize("engine", ["fsdp2", "zero3"])
def test_the_collectives_take_the_memory_that_a_gpu_needed(engine: str) -> None:
    measured = jsonl.find(jsonl.read(jsonl.RESULTS / "gpu.jsonl"), {"name": f"overhead:1B:{engine}:allreduce:1"})
    job = replace(JOB, workers=2, gpus_per_host=1, parameters=1.236e9, engine=engine, accumulation=2)
    assert host_memory.cache(job).nbytes == pytest.approx(measured["pinned_bytes"], rel=0.1)  # Slabs have unused ends.
    assert 0.7 * memory.staging(job) < measured["peak_gpu_bytes"] < memory.staging(job)


def test_long_accumulations_send_their_gradients_early() -> None:
    once, twice = (row(ALLREDUCE_SHARDED, accumulation=MAX_MICRO_BATCHES + more).sent for more in (0, 1))
    assert twice - once == pytest.approx(4.127 / 8 * JOB.parameters / 2)


@pytest.mark.parametrize(("inside", "shares_the_bus"), [(2e9, False), (1e9, True)])
def test_copies_overlap_with_the_collectives_of_a_host_unless_both_use_pcie(
    inside: float, shares_the_bus: bool
) -> None:
    job = replace(JOB, accumulation=8)
    collectives = 7 / 8 * job.fsdp_bytes / inside
    copies = host_memory.cache(job).upload / 1e9
    found = row_of(job, Link(1e15, 0.0, inside=inside), replace(GPU, pcie=1e9), ALLREDUCE_SHARDED)
    assert found.seconds == pytest.approx(collectives + shares_the_bus * copies, rel=0.01)


def test_the_exchange_between_replicas_blocks_with_zero() -> None:
    assert row(ALLREDUCE_HOST_SHARDS).seconds == pytest.approx(5.6, abs=0.1)
    assert row(ALLREDUCE_HOST_SHARDS, engine="zero3").seconds == pytest.approx(5.5 + 3.3, abs=0.1)


@pytest.mark.parametrize("engine", ["fsdp2", "zero3", "zero2"])
def test_offloading_trades_gpu_memory_for_host_memory_and_time(engine: str) -> None:
    plain, offloaded = (row(ALLREDUCE_SHARDED, engine=engine, offload=on, activations=9e9) for on in (False, True))
    assert plain.gpu_bytes - offloaded.gpu_bytes >= 14 * JOB.parameters / 16
    assert offloaded.host_bytes > plain.host_bytes and offloaded.seconds > plain.seconds
    assert "cpd" not in {method.algorithm for method in methods(offloaded.job)}


def test_sparse_trades_memory_for_bytes() -> None:
    default, sparse = (row(method, pretrained=True, step=0.5) for method in (ALLREDUCE_SHARDED, SPARSE))
    assert sparse.method.period == 8 and sparse.sent < default.sent / 8
    assert sparse.host_bytes > default.host_bytes and sparse.gpu_bytes > default.gpu_bytes


@pytest.mark.parametrize(
    ("method", "gpus", "bits"),
    [(FSDP, 8, 73), (HSDP, 8, 73), (HSDP, 1, 0), (ALLREDUCE_SHARDED, 8, 8), (ALLREDUCE_HOST_SHARDS, 8, 0)],
)
def test_muon_gathers_its_matrices(method: Method, gpus: int, bits: int) -> None:
    adamw, muon = (row(method, optimizer=optimizer, gpus_per_host=gpus) for optimizer in ("adamw", "muon"))
    assert 8 * (muon.sent - adamw.sent) / JOB.parameters == pytest.approx(bits)
    assert muon.seconds - adamw.seconds == pytest.approx((muon.sent - adamw.sent) / LINK.rate)


@pytest.mark.parametrize("accumulation", [1, 200])
def test_megatron_sends_once_per_step(accumulation: int) -> None:
    job = {"engine": "megatron", "accumulation": accumulation, "pretrained": True}
    assert row(FSDP, **job).sent == pytest.approx(15 / 16 * (4 + 2) * 7e9)  # float32 gradients and bf16 weights
    assert row(HSDP, **job).sent == pytest.approx(4 * 7e9)  # an all-reduce between two hosts
    # The bits per parameter that were measured on two emulated hosts:
    assert 8 * row(ALLREDUCE_SHARDED, **job).sent / 7e9 == pytest.approx(2.73, rel=0.15)


def test_megatron_overlaps_its_collectives_only_with_one_micro_batch() -> None:
    found = row(FSDP, engine="megatron", accumulation=10)
    last_backward = (1 - FORWARD) * JOB.step / 10
    first_forward = FORWARD * JOB.step / 10
    assert found.seconds == pytest.approx(JOB.step + found.sent / LINK.rate - last_backward - first_forward, abs=0.01)
