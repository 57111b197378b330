"""The planner's ranking of methods, memory limits and loss estimates."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch

from decent_opt.compression.hadamard import MessageLayout
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.config import DecentConfig
from decent_opt.state.period_fit import Fit
from decent_opt.theory import overhead
from decent_opt.theory.evidence import FAR, estimate, studies
from decent_opt.theory.methods import (
    DDP,
    FSDP,
    LOSSLESS,
    MOST_NEIGHBOURS,
    SHARDED_DDP,
    leaving,
    methods,
    neighbours,
    quantized_key,
)
from decent_opt.theory.overhead import LAUNCH_SECONDS, counted
from decent_opt.theory.plan import Row, plan
from decent_opt.theory.time import FORWARD, Job, Link, Processor, seconds_per_step
from decent_opt.topology import make_topology
from decent_opt.worker.auto_period import Times, fit_period

SMALL = Job(4, 5e6, 0.275, optimizer="sgd")
LARGE = Job(64, 7e9, 8.0, gpus_per_host=8)  # 4M tokens a step, at 50 % of what 64 H100 can do
GPU = Processor(memory=80e9)


def cluster(gbit: float) -> Link:
    """Hosts with NVLink; from 100 Gbit/s on with RDMA."""
    fast = gbit >= 100
    return Link.nominal(1e9 * gbit, 1e-5 if fast else 5e-4, inside=235e9, rdma=fast, trees=True)


@pytest.mark.parametrize(
    ("job", "link"),
    [
        (Job(8, 250e6, 1.0), cluster(100)),  # a fast link
        (Job(4, 1e4, 0.1), Link.nominal(1e9, 5e-4)),  # a tiny model
        (Job(2, 5e6, 60.0), Link.nominal(1e8, 1e-3)),  # long steps
    ],
)
def test_ddp_is_recommended_without_worthwhile_gain(job: Job, link: Link) -> None:
    assert plan(job, link, Processor())[0].method.name == DDP


def test_on_a_slow_link_cpd_is_fastest_and_dense_gradients_are_slowest() -> None:
    rows = [row for row in plan(SMALL, Link.nominal(1e8, 1e-3), Processor()) if row.method.key != "blocks"]
    assert rows[0].method.is_default
    rows.sort(key=lambda row: row.to_loss)
    assert rows[0].method.key == "cpd"
    assert [row.method.name for row in rows if row.estimate][-2:] == [DDP, FSDP]


@pytest.mark.parametrize("gbit", [1, 10, 100])
def test_7b_on_64_gpus(gbit: float) -> None:
    rows = plan(LARGE, cluster(gbit), GPU)
    assert rows[0].plain == (gbit == 100)
    cpd = next(row for row in rows if row.method.key == "cpd")
    for row in (rows[0], cpd):
        assert row.method.sharded and not row.too_large  # no GPU holds it whole
    assert cpd.seconds < 1.05 * LARGE.step  # little time is lost to communication
    whole = next(row for row in rows if row.method.name == DDP)
    assert "the model sharded" in whole.too_large and whole.needs > 80e9


def test_70b_on_512_gpus_waits_for_bytes_and_not_for_latencies() -> None:
    job = Job(512, 70e9, 10.0, gpus_per_host=8)
    rows = {row.method.name: row for row in plan(job, cluster(100), GPU)}
    assert {row.method.mixes for row in rows.values() if not row.too_large} == {"world"}  # 16 bytes a parameter
    sending = rows[DDP].sent / cluster(100).all_reduce_rate  # type: ignore[operator]
    assert sending < rows[DDP].seconds < 1.3 * sending


def test_suggested_layout_fits_in_memory() -> None:
    job = Job(32, 7e9, 8.0, gpus_per_host=4, activations=30e9)
    row = next(row for row in plan(job, cluster(10), Processor(memory=60e9)) if row.method.key == "cpd")
    gpus = int(row.too_large.split()[0])
    assert gpus > 4
    larger = replace(job, workers=8 * gpus, gpus_per_host=gpus)
    assert not next(r for r in plan(larger, cluster(10), Processor(memory=60e9)) if r.method.key == "cpd").too_large
    for has_checkpointing in (False, True):
        rows = plan(replace(job, gradient_checkpointing=has_checkpointing), cluster(10), Processor(memory=30e9))
        assert all("a smaller micro-batch" in row.too_large for row in rows)
        assert all(("checkpointing" in row.too_large) != has_checkpointing for row in rows)


def test_local_steps_with_adam_pay_for_their_warmup() -> None:
    def parameters(job: Job) -> Row:
        return next(row for row in plan(job, Link.nominal(1e8, 1e-3), Processor()) if row.method.key == "parameters")

    adamw, sgd = parameters(replace(SMALL, optimizer="adamw")), parameters(SMALL)
    assert adamw.seconds > 2 * sgd.seconds
    assert adamw.method.options["warmup_steps"] == 3000


@pytest.mark.parametrize("topology", MOST_NEIGHBOURS)
def test_workers_have_as_many_neighbors_as_is_planned_with(topology: str) -> None:
    for workers in range(2, 30):
        peers = make_topology(topology, workers).peers(0, 0)
        assert len(peers.send) == neighbours(topology, workers)


@pytest.mark.parametrize("topology", MOST_NEIGHBOURS)
@pytest.mark.parametrize(("hosts", "group"), [(2, 1), (4, 1), (9, 1), (2, 4), (4, 2), (3, 8), (8, 8), (16, 4)])
def test_as_many_messages_leave_a_host_as_is_planned_with(topology: str, hosts: int, group: int) -> None:
    graph = make_topology(topology, hosts * group)
    rounds = []
    for round in range(graph.period):
        sent = [(rank // group, peer // group) for rank in range(graph.size) for peer in graph.peers(rank, round).send]
        rounds.append(max(sum(host == there != to for there, to in sent) for host in range(hosts)))
    assert leaving(topology, hosts * group, group) == pytest.approx(sum(rounds) / len(rounds))


def test_every_method_names_its_nearest_run_and_how_far_it_is() -> None:
    for row in plan(LARGE, cluster(10), GPU):
        if row.method.key in ("ddp", "gradient signs", LOSSLESS) or row.method.is_sparse:
            continue
        assert row.estimate is not None and row.estimate.nearest is not None
        assert row.estimate.distance > math.log10(LARGE.parameters / row.estimate.nearest.parameters) > FAR
        least, most = row.between or (0, 0)
        assert 0 < least <= row.to_loss * 1.0001 and (most is None or row.to_loss <= 1.0001 * most)


def test_a_job_like_a_measured_one_gets_a_number() -> None:
    for study in studies():
        job = Job(study.workers, study.parameters, 1.0, 1, study.optimizer, study.steps, study.pretrained)
        known = estimate(job, study.method, study.period, study.workers)
        assert known is not None and known.distance == 0 and not known.is_far
        assert known.least <= known.factor


def test_periods_are_not_guessed_far_beyond_what_was_tried() -> None:
    tried = max(study.period for study in studies() if study.method == "parameters")
    assert estimate(SMALL, "parameters", 2 * tried, 4) is not None
    assert estimate(SMALL, "parameters", 4 * tried, 4) is None
    assert estimate(SMALL, "gradient signs", 1, 4) is None


def test_more_local_steps_never_cost_less_loss() -> None:
    for key in ("parameters", "average"):
        factors = [found.factor for period in (4, 8) if (found := estimate(SMALL, key, period, 4))]
        assert factors == sorted(factors)


def test_all_variants_of_a_method_are_offered_to_hosts_with_several_gpus() -> None:
    mixes = {method.key: {m.mixes for m in methods(LARGE) if m.key == method.key} for method in methods(LARGE)}
    assert mixes["cpd"] == {"hosts", "shards"}
    assert mixes["parameters"] == {"ranks", "hosts", "shards"}
    assert [method.name for method in methods(LARGE) if method.key == "ddp"] == [DDP, SHARDED_DDP, FSDP]


def seconds_with(monkeypatch: pytest.MonkeyPatch, processor: Processor, **figures: object) -> dict[str, float]:
    """Return each method's step time if the quantized all-reduce had been counted with these figures."""
    rows = [replace(row, **figures) for row in counted()]
    monkeypatch.setattr(overhead, "counted", lambda: rows)
    job = Job(8, 2e9, 10.0)
    return {row.method.kind: row.seconds for row in plan(job, cluster(100), processor) if not row.plain}


@pytest.mark.parametrize(
    ("traffic", "cpu_seconds", "added"),
    [(30, 0.0, 0.1), (0, 0.2, 0.2 + 100 * LAUNCH_SECONDS), (30, 0.2, 0.2 + 100 * LAUNCH_SECONDS), (30, 0.05, 0.1)],
)
def test_the_slower_of_gpu_and_host_is_added_to_its_own_method(
    monkeypatch: pytest.MonkeyPatch, traffic: float, cpu_seconds: float, added: float
) -> None:
    """30 bytes for each of 2B parameters take 0.1 s at 600 GB/s."""
    free = {"bytes_per_parameter": 0, "cpu_seconds": [0, 0], "launches": [0, 0]}
    costly = {"bytes_per_parameter": traffic, "cpu_seconds": [cpu_seconds, 9], "launches": [100, 9]}
    before = seconds_with(monkeypatch, GPU, **free)
    after = seconds_with(monkeypatch, GPU, **costly)
    for kind in ("allreduce", "cyclic"):
        assert after.pop(kind) - before.pop(kind) == pytest.approx(added)
    assert after == before
    assert seconds_with(monkeypatch, Processor(), **free) == seconds_with(monkeypatch, Processor(), **costly)


def test_cpd_gets_the_shortest_period_that_hides_its_messages() -> None:
    """Two workers send 1 bit for each of 1B parameters, which takes 11.5 steps at 100 Mbit/s."""
    job = Job(2, 1e9, 1.0, pretrained=True)
    rows = [next(row for row in plan(job, cluster(gbit), GPU) if row.method.key == "cpd") for gbit in (25, 0.1, 0.001)]
    assert [row.method.period for row in rows] == [2, 16, 128]
    assert [row.trains >= 0.95 for row in rows] == [True, True, False]
    assert all(row.estimate is not None and row.method.options == {"algorithm": "cpd"} for row in rows)


@pytest.mark.parametrize("step", [0.3, 2.0, 9.0])
@pytest.mark.parametrize("gbit", [0.02, 0.3, 1, 10])
def test_the_planned_period_is_the_one_that_a_run_chooses(step: float, gbit: float) -> None:
    job = Job(4, 1e9, step)
    link = cluster(gbit)
    method = next(row.method for row in plan(job, link, GPU) if row.method.key == "cpd")
    times = Times(step, link.latency, method.exchange.sent / link.rate, method.exchange.codec * job.nbytes / GPU.copies)
    assert method.period == fit_period(times, DecentConfig(algorithm="cpd"), Fit()).period


def quantized_row(job: Job, link: Link) -> Row:
    rows = [row for row in plan(job, link, GPU) if row.method.kind == "allreduce" and not row.method.cached]
    return min(rows, key=lambda row: row.to_loss)


@pytest.mark.parametrize(("gbit", "bits"), [(1, 2), (100, 4)])
def test_fewer_bits_are_chosen_only_where_they_save_time(gbit: float, bits: int) -> None:
    assert quantized_row(LARGE, cluster(gbit)).method.options == {
        "algorithm": "allreduce",
        "bits": bits,
        "shard_group_size": "host",
    }


@pytest.mark.parametrize("bits", [2, 3, 4])
@pytest.mark.parametrize(("hosts", "gpus", "messages"), [(2, 1, 1), (4, 1, 1.5), (2, 8, 1), (8, 8, 1.75)])
def test_the_quantized_all_reduce_sends_the_bytes_of_its_format(
    bits: int, hosts: int, gpus: int, messages: float
) -> None:
    matrix = Matrix(0, 768, 3072)
    message = MessageLayout(list(tiles_of(matrix)), bits, torch.float32).nbytes
    variants = [m for m in methods(Job(hosts * gpus, matrix.numel, 1.0, gpus)) if m.key == quantized_key(bits)]
    variants = [m for m in variants if not m.cached]
    assert [m.mixes for m in variants] == (["ranks"] if gpus == 1 else ["hosts", "shards"])
    for method in variants:
        assert method.exchange.sent == pytest.approx(messages * message, rel=1e-4)


def test_the_quantized_all_reduce_overlaps_only_with_the_backward_pass() -> None:
    job = Job(8, 1e9, 1.0)
    slow = quantized_row(job, cluster(1))
    codec = 22.2 * job.parameters / 2 / GPU.copies  # its counted memory traffic; a copy reads and writes
    latency = 0.16
    assert slow.seconds == pytest.approx(FORWARD * job.step + slow.sent / cluster(1).rate + codec + latency, abs=0.02)
    fast = quantized_row(job, cluster(100))
    assert fast.seconds == pytest.approx(job.step + codec, abs=0.01)  # only the codec is left


def test_the_quantized_all_reduce_uses_rdma_and_little_more_memory_than_ddp() -> None:
    job = Job(8, 1e9, 0.1)
    sockets = Link.nominal(100e9, 1e-5)
    exchange = next(method.exchange for method in methods(job) if method.key == quantized_key(4))
    assert seconds_per_step(job, cluster(100), GPU, exchange) < seconds_per_step(job, sockets, GPU, exchange) - 0.15
    ddp = next(row for row in plan(job, sockets, GPU) if row.method.name == DDP)
    scratch = 26e6  # as counted by benchmarks/gpu_cost
    assert 0 < quantized_row(job, sockets).needs - ddp.needs < scratch
