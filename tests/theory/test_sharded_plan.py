"""The planner's time and memory for sharded models: engines, the cache, offloading, shard groups and Muon."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from decent_opt.collectives.sharded.held import MAX_MICRO_BATCHES
from decent_opt.theory import host_memory, memory, overhead
from decent_opt.theory.methods import FSDP, LOSSLESS, MEGATRON, MEGATRON_INSTANCES, SHARDED_DDP, ZERO2
from decent_opt.theory.plan import Row, inside_host, plan
from decent_opt.theory.time import FORWARD, Job, Link, Processor

BENCHMARKS = Path(__file__).resolve().parents[2] / "docs" / "benchmarks.md"
JOB = Job(16, 7e9, 5.5, 8, precision="bf16-mixed", engine="fsdp2")
LINK = Link.nominal(10e9, 1e-5, inside=235e9)
GPU = Processor(1e12, memory=80e9)
DEFAULT = "allreduce, 4 bits, host cache"
REPLICAS = "allreduce, 4 bits"


def rows_of(processor: Processor = GPU, **changed: object) -> dict[str, Row]:
    return {row.method.name: row for row in plan(replace(JOB, **changed), LINK, processor)}


def per_step(cell: str) -> float:
    return sum(map(float, cell.split("/")))


@pytest.mark.parametrize(("engine", "layout"), [("fsdp2", "FSDP2"), ("zero3", "ZeRO-3")])
@pytest.mark.parametrize(("model", "parameters", "width", "hosts"), [("8B", 8.03e9, 4096, 2), ("70B", 70.6e9, 8192, 4)])
def test_the_collectives_cost_what_was_counted(engine, layout, model, parameters, width, hosts) -> None:
    lines = re.findall(rf"^\| {model}, {layout} \| (.+) \|$", BENCHMARKS.read_text("utf-8"), re.MULTILINE)
    fast, _, moved, sizes = (line.split(" | ") for line in lines)
    by_torch, by_triton, _, upload, download = (1e9 * per_step(cell) for cell in moved)
    *peaks, nccl, pinned = (1e9 * float(cell) for cell in sizes)
    job = replace(JOB, workers=8 * hosts, parameters=parameters, embeddings=2 * 128256 * width)
    job = replace(job, engine=engine, accumulation=3)
    cache = host_memory.cache(job)
    assert (cache.upload, cache.download) == pytest.approx((upload, download), rel=0.03)
    assert cache.nbytes == pytest.approx(pinned, rel=0.08)  # Pinned slabs have unused ends.
    assert memory.staging(job) == pytest.approx(max(peaks) + nccl, rel=0.04)
    traffic = overhead.traffic(job, lossless=False, caches_on_host=True)
    assert traffic == pytest.approx(by_torch + by_triton, rel=0.06)  # The codecs' constants serve both layouts.
    assert overhead.launches(job) == pytest.approx(per_step(fast[1]), rel=0.1)  # Larger layers have more pieces.


@pytest.mark.parametrize(("engine", "held"), [("fsdp2", 4), ("zero3", 2)])
def test_only_lossless_holds_gradients_in_the_dtype_of_the_framework(engine: str, held: int) -> None:
    job = replace(JOB, engine=engine, accumulation=2)
    quantized, lossless = (host_memory.cache(job, lossless).nbytes for lossless in (False, True))
    assert quantized == pytest.approx((2 * 2 + 2) * JOB.parameters / 16)
    assert lossless == pytest.approx((2 * 2 + held) * JOB.parameters / 16)


def test_long_accumulations_send_their_gradients_early() -> None:
    once, twice = (rows_of(accumulation=MAX_MICRO_BATCHES + more)[DEFAULT].method.exchange.sent for more in (0, 1))
    assert twice == 2 * once


def test_every_micro_batch_pays_for_memory_traffic_and_launches() -> None:
    def seconds(engine: str, accumulation: int) -> float:
        job = replace(JOB, engine=engine, accumulation=accumulation)
        rows = plan(job, Link(1e15, 0.0), replace(GPU, pcie=1e15))
        return next(row.seconds for row in rows if row.method.name == DEFAULT)

    # FSDP2 moves about 2.5 bytes per parameter, and ZeRO-3 launches about 2,500 kernels and copies.
    assert seconds("fsdp2", 9) - seconds("fsdp2", 8) == pytest.approx(2.5 * 7e9 / (2 * GPU.copies), rel=0.1)
    assert seconds("zero3", 65) - seconds("zero3", 64) == pytest.approx(2500 * overhead.CPU_PER_LAUNCH, rel=0.1)


@pytest.mark.parametrize(("inside", "shares_the_bus"), [(2e9, False), (1e9, True)])
def test_copies_overlap_with_the_collectives_of_a_host_unless_both_use_pcie(
    inside: float, shares_the_bus: bool
) -> None:
    job = replace(JOB, accumulation=8)
    link = Link(1e15, 0.0, inside=inside)
    row = next(row for row in plan(job, link, replace(GPU, pcie=1e9)) if row.method.name == DEFAULT)
    assert row.seconds == pytest.approx(inside_host(job, link, row.method) + shares_the_bus * row.pcie_seconds)


def test_a_slow_bus_delays_only_the_cache_in_host_memory() -> None:
    fast = rows_of(accumulation=8)
    slow = rows_of(replace(GPU, pcie=1e9), accumulation=8)
    assert slow[DEFAULT].seconds > slow[DEFAULT].pcie_seconds > 2 * fast[DEFAULT].seconds
    on_gpu = slow["allreduce, 4 bits, GPU cache"]
    assert on_gpu.seconds == pytest.approx(fast[DEFAULT].seconds, rel=0.01)  # Its copies move GPU memory twice.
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
    assert rows[REPLICAS].method.options["shard_group_size"] == rows["cpd"].method.options["shard_group_size"] == 16


def test_muon_has_one_moment_and_gathers_only_across_hosts() -> None:
    adamw, muon = (rows_of(optimizer=name, embeddings=1e9) for name in ("adamw", "muon"))
    assert adamw[DEFAULT].needs - muon[DEFAULT].needs == pytest.approx(4 * 6e9 / 16)
    assert muon[DEFAULT].sent - adamw[DEFAULT].sent == pytest.approx(2 * 6e9 / 2)
    assert muon[DEFAULT].seconds - adamw[DEFAULT].seconds == pytest.approx(6e9 / LINK.rate)
    assert muon[REPLICAS].sent == adamw[REPLICAS].sent
    assert muon["cpd"].estimate is None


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


@pytest.mark.parametrize(("precision", "whole", "sharded"), [("bf16-mixed", 6, 12), ("bf16", 6, 12), ("fp32", 8, 8)])
def test_megatron_shards_only_master_weights_and_moments(precision: str, whole: int, sharded: int) -> None:
    rows = rows_of(engine="megatron", precision=precision, activations=1e9)
    assert rows[MEGATRON].needs == pytest.approx((whole + sharded / 16) * 7e9 + 1e9)
    assert rows[MEGATRON_INSTANCES].needs == pytest.approx((whole + sharded / 8) * 7e9 + 1e9)


@pytest.mark.parametrize("accumulation", [1, 200])
def test_megatron_sends_once_per_step(accumulation: int) -> None:
    rows = rows_of(engine="megatron", accumulation=accumulation, pretrained=True)
    assert rows[MEGATRON].sent == pytest.approx(15 / 16 * (4 + 2) * 7e9)  # float32 gradients and bf16 weights, in rings
    assert rows[MEGATRON_INSTANCES].sent == pytest.approx(4 * 7e9)  # an all-reduce between two hosts
    assert rows[f"{LOSSLESS}, host cache"].method.exchange.sent == pytest.approx(4 * 7e9 / 2)
    default = rows[DEFAULT]
    assert default.method.exchange.sent == pytest.approx(4.127 / 8 * 7e9 / 2)
    assert default.sent_between is not None
    least, most = (8 * sent / 7e9 for sent in default.sent_between)
    assert least < 2.73 < most  # the bits per parameter that were measured on two emulated hosts
    assert default.cache_bytes == pytest.approx(2 * 7e9 / 2)  # a host's own weights, and no held gradients
    assert "micro_batches" not in default.method.options
    assert not any(row.method.local_steps or "shard_group_size" in row.method.options for row in rows.values())


def test_megatron_overlaps_its_collectives_only_with_one_micro_batch() -> None:
    row = rows_of(engine="megatron", accumulation=10)[MEGATRON]
    last_backward = (1 - FORWARD) * JOB.step / 10
    first_forward = FORWARD * JOB.step / 10
    assert row.seconds == pytest.approx(JOB.step + row.sent / LINK.rate - last_backward - first_forward, abs=0.01)
