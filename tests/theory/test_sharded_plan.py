"""The planner's time and memory for sharded models: engines, the cache, offloading, shard groups and Muon."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from decent_opt.theory import host_memory, memory
from decent_opt.theory.methods import FSDP, SHARDED_DDP, ZERO2
from decent_opt.theory.plan import Row, plan
from decent_opt.theory.time import Job, Link, Processor

BENCHMARKS = Path(__file__).resolve().parents[2] / "docs" / "benchmarks.md"
JOB = Job(16, 7e9, 5.5, 8, precision="bf16-mixed", engine="fsdp2")
LINK = Link.nominal(10e9, 1e-5, inside=235e9)
GPU = Processor(1e12, memory=80e9)
DEFAULT = "allreduce, 4 bits, host cache"
REPLICAS = "allreduce, 4 bits"


def rows_of(processor: Processor = GPU, **changed: object) -> dict[str, Row]:
    return {row.method.name: row for row in plan(replace(JOB, **changed), LINK, processor)}


@pytest.mark.parametrize(("engine", "layout"), [("fsdp2", "FSDP2"), ("zero3", "ZeRO-3")])
@pytest.mark.parametrize(("model", "parameters", "width", "hosts"), [("8B", 8.03e9, 4096, 2), ("70B", 70.6e9, 8192, 4)])
def test_the_cache_costs_what_was_counted(engine, layout, model, parameters, width, hosts) -> None:
    lines = re.findall(rf"^\| {model}, {layout} \| (.+) \|$", BENCHMARKS.read_text("utf-8"), re.MULTILINE)
    fast, _, sizes = (line.split(" | ") for line in lines)
    upload, download = (1e9 * sum(map(float, cell.split("/"))) for cell in fast[-2:])
    *peaks, nccl, pinned = (1e9 * float(cell) for cell in sizes)
    job = replace(JOB, workers=8 * hosts, parameters=parameters, embeddings=2 * 128256 * width)
    job = replace(job, engine=engine, accumulation=3)
    cache = host_memory.cache(job)
    assert (cache.upload, cache.download) == pytest.approx((upload, download), rel=0.03)
    assert cache.nbytes == pytest.approx(pinned, rel=0.08)  # Pinned slabs have unused ends.
    assert memory.staging(job) == pytest.approx(max(peaks) + nccl, rel=0.03)


def test_a_slow_bus_delays_only_the_cache_in_host_memory() -> None:
    fast = rows_of(accumulation=8)
    slow = rows_of(replace(GPU, pcie=1e9), accumulation=8)
    assert slow[DEFAULT].seconds > slow[DEFAULT].pcie_seconds > 2 * fast[DEFAULT].seconds
    on_gpu = slow["allreduce, 4 bits, GPU cache"]
    assert on_gpu.seconds <= fast[DEFAULT].seconds
    assert on_gpu.needs - slow[DEFAULT].needs == pytest.approx(slow[DEFAULT].host_bytes / 8)


@pytest.mark.parametrize("precision", ["bf16", "bf16-mixed"])
@pytest.mark.parametrize(
    ("engine", "needs"),
    [
        ("fsdp2", 12 / 8 + 2 + 4 / 32),  # whole gradients, and two gathered layers
        ("zero3", (16 + 6) / 8),  # The step copies the gradients twice.
        ("zero2", 2 + (14 + 6) / 8),
    ],
)
def test_the_trainer_shards_float32_state(precision: str, engine: str, needs: float) -> None:
    row = rows_of(trainer=True, accumulation=31, precision=precision, engine=engine)[REPLICAS]
    assert row.needs == pytest.approx(needs * JOB.parameters, abs=0.05e9)  # the codec's scratch memory


def test_the_exchange_between_replicas_blocks_with_zero() -> None:
    assert rows_of()[REPLICAS].seconds == pytest.approx(5.6, abs=0.1)
    assert rows_of(engine="zero3")[REPLICAS].seconds == pytest.approx(5.5 + 3.3, abs=0.1)


@pytest.mark.parametrize(("engine", "name", "moved"), [("fsdp2", FSDP, 16), ("zero3", FSDP, 14), ("zero2", ZERO2, 14)])
def test_offloading_trades_gpu_memory_for_host_memory_and_time(engine: str, name: str, moved: int) -> None:
    plain, offloaded = (rows_of(engine=engine, offload=offload, activations=9e9) for offload in (False, True))
    assert plain[name].needs - offloaded[name].needs == pytest.approx(moved * JOB.parameters / 16)
    assert offloaded[DEFAULT].host_bytes - plain[DEFAULT].host_bytes == pytest.approx(16 * JOB.parameters / 2)
    assert offloaded[DEFAULT].seconds > plain[DEFAULT].seconds
    assert not any(row.method.local_steps for row in offloaded.values())


def test_a_shard_group_of_two_hosts_sends_like_plain_fsdp_between_them() -> None:
    pair = rows_of()
    rows = rows_of(workers=32, shard_group_size=16)
    assert rows[REPLICAS].sent == pytest.approx(pair[FSDP].sent + pair[REPLICAS].sent / 2)
    assert rows[REPLICAS].seconds >= rows[REPLICAS].sent / LINK.rate
    assert rows[SHARDED_DDP].needs == pair[FSDP].needs
    assert rows[REPLICAS].method.options["shard_group_size"] == rows["onebit"].method.options["shard_group_size"] == 16


def test_muon_has_one_moment_and_gathers_only_across_hosts() -> None:
    adamw, muon = (rows_of(optimizer=name, embeddings=1e9) for name in ("adamw", "muon"))
    assert adamw[DEFAULT].needs - muon[DEFAULT].needs == pytest.approx(4 * 6e9 / 16)
    assert muon[DEFAULT].sent - adamw[DEFAULT].sent == pytest.approx(2 * 6e9 / 2)
    assert muon[DEFAULT].seconds - adamw[DEFAULT].seconds == pytest.approx(6e9 / LINK.rate)
    assert muon[REPLICAS].sent == adamw[REPLICAS].sent
    assert muon["onebit"].estimate is None


@pytest.mark.parametrize(
    ("name", "layout", "bits"),
    [
        (FSDP, {}, 73),
        (SHARDED_DDP, {}, 73),
        (SHARDED_DDP, {"gpus_per_host": 1}, 0),
        (REPLICAS, {"workers": 32, "shard_group_size": 16}, 30),
    ],
)
def test_muon_costs_more_without_the_direct_exchange(name: str, layout: dict[str, int], bits: int) -> None:
    adamw, muon = (rows_of(optimizer=optimizer, **layout)[name] for optimizer in ("adamw", "muon"))
    assert 8 * (muon.sent - adamw.sent) / JOB.parameters == pytest.approx(bits)


def test_a_network_that_hides_gradients_does_not_hide_plain_muon() -> None:
    link = Link.nominal(100e9, 1e-5, inside=235e9, rdma=True)
    assert plan(JOB, link, GPU)[0].method.baseline
    assert plan(replace(JOB, optimizer="muon"), link, GPU)[0].method.quantized
