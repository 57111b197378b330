"""The planner's step times: against emulated hosts, and how they follow the link and the presets' own rules."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch

from benchmarks import jsonl
from benchmarks.methods import find
from decent_opt.compression.hadamard import MessageLayout
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.config import DecentConfig
from decent_opt.local_steps.auto_period import Times, fit_period
from decent_opt.local_steps.state.period_fit import Fit
from decent_opt.planner.hardware import CPU_COPIES, Link, Processor
from decent_opt.planner.job import FORWARD, Job
from decent_opt.planner.methods import methods
from decent_opt.planner.plan import row_of
from decent_opt.planner.step_time import CODEC_COPIES_GPU, step
from decent_opt.topology import make_topology
from tests.planner.estimates import ALLREDUCE, ALLREDUCE_HOST_SHARDS, CPD, DDP, GPU, SPARSE, network

JOB = Job(2, 1e9, 1.0, precision="bf16-mixed", pretrained=True, steps=1000)


def test_step_times_are_within_a_quarter_of_those_on_emulated_hosts() -> None:
    cells = jsonl.select(jsonl.read(jsonl.RESULTS / "speed.jsonl"), optimizer="sgd")
    cells = [cell for cell in cells if cell["method"].partition(":")[0] in ("ddp", "cpd")]
    assert len(cells) >= 24
    for cell in cells:
        job = Job(cell["hosts"], 1e6 * cell["millions"], cell["alone"], optimizer="sgd")
        link = Link.nominal(1e6 * cell["mbit"], 0.2e-3 if cell["mbit"] == 1000 else 1e-3)
        period = find(cell["method"]).options.get("period", 1)
        method = DDP if cell["method"] == "ddp" else replace(CPD, period=period)
        assert step(job, link, Processor(CPU_COPIES), method).seconds == pytest.approx(cell["seconds"], rel=0.25), cell


@pytest.mark.parametrize("engine", [None, "fsdp2", "zero2", "zero3", "megatron"])
def test_a_faster_link_makes_no_step_longer(engine: str | None) -> None:
    job = replace(JOB, workers=8, gpus_per_host=2, engine=engine, accumulation=4)
    for method in methods(job):
        seconds = [step(job, network(gbit), GPU, method).seconds for gbit in (0.001, 0.1, 1, 10, 100)]
        assert seconds == sorted(seconds, reverse=True) and seconds[0] > seconds[-1] >= job.step, method


@pytest.mark.parametrize("method", [DDP, ALLREDUCE])
@pytest.mark.parametrize("gpus", [1, 4])
def test_a_gpu_sends_one_tcp_window_per_round_trip(method, gpus: int) -> None:
    job = replace(JOB, workers=2 * gpus, gpus_per_host=gpus, step=0.01)
    seconds, sent = step(job, network(10, latency=0.05), GPU, method)
    assert sent / seconds == pytest.approx(gpus * 2.7e6 / 0.1, rel=0.2)  # Each transfer also pays the latency.
    rdma = Link.nominal(10e9, 0.05, inside=235e9, rdma=True)
    assert step(job, rdma, GPU, method).seconds < seconds / 1.5


@pytest.mark.parametrize("gpus", [1, 2, 8])
def test_a_round_fills_the_windows_of_eight_connections(gpus: int) -> None:
    job = replace(JOB, workers=2 * gpus, gpus_per_host=gpus, step=0.01)
    seconds, sent = step(job, network(10, latency=0.05), replace(GPU, copies=math.inf), CPD)
    assert sent / seconds == pytest.approx(8 * 2.7e6 / 0.1, rel=0.05)


@pytest.mark.parametrize("hosts", [2, 3, 5, 6, 9, 16])
def test_a_round_sends_a_bit_per_parameter_to_each_neighbor(hosts: int) -> None:
    neighbors = len(make_topology("auto", hosts).peers(0, 0).send)
    assert step(replace(JOB, workers=hosts), network(1), GPU, CPD).sent == neighbors * JOB.parameters / 8


@pytest.mark.parametrize("seconds", [0.3, 2.0, 9.0])
@pytest.mark.parametrize("gbit", [0.02, 0.3, 1, 10])
def test_the_planned_period_is_the_one_that_a_run_chooses(seconds: float, gbit: float) -> None:
    job = Job(4, 1e9, seconds)
    link = network(gbit)
    times = Times(seconds, link.latency, 3 * 1e9 / 8 / link.rate, CODEC_COPIES_GPU["cpd"] * job.nbytes / GPU.copies)
    assert row_of(job, link, GPU, CPD).method.period == fit_period(times, DecentConfig(algorithm="cpd"), Fit()).period


def test_the_share_of_sparse_follows_the_link_the_rate_and_the_length_of_the_run() -> None:
    def slices(gbit: float, **changed: object) -> int:
        job = replace(JOB, workers=32, gpus_per_host=8, **changed)
        return row_of(job, network(gbit), GPU, SPARSE).method.period

    assert [slices(gbit) for gbit in (0.1, 2, 100)] == [16, 4, 1]
    assert [slices(0.1, learning_rate=rate) for rate in (1e-4, 3e-4)] == [4, 1]
    assert slices(0.1, steps=20) == 2


@pytest.mark.parametrize("method", [ALLREDUCE, ALLREDUCE_HOST_SHARDS])
@pytest.mark.parametrize(("hosts", "gpus", "messages"), [(2, 1, 1), (4, 1, 1.5), (2, 8, 1), (8, 8, 1.75)])
def test_the_quantized_all_reduce_sends_the_bytes_of_its_format(method, hosts: int, gpus: int, messages: float) -> None:
    matrix = Matrix(0, 768, 3072)
    message = MessageLayout(list(tiles_of(matrix)), 4, torch.float32).nbytes
    sent = step(Job(hosts * gpus, matrix.numel, 1.0, gpus), network(1), GPU, method).sent
    assert sent == pytest.approx(messages * message, rel=1e-4)


@pytest.mark.parametrize("accumulation", [1, 8])
def test_gradients_overlap_only_with_the_last_backward_pass(accumulation: int) -> None:
    link = network(1, latency=0)
    free_codec = replace(GPU, copies=1e18)
    for method in (DDP, ALLREDUCE):
        seconds, sent = step(replace(JOB, accumulation=accumulation), link, free_codec, method)
        hidden = (1 - FORWARD) * JOB.step / accumulation
        assert seconds == pytest.approx(JOB.step + sent / link.rate - hidden, rel=0.001)


@pytest.mark.parametrize(("trl", "gathers"), [("sft", 4 * 16), ("dpo", 15 * 16 - 1)])  # DPO has no labels to count.
def test_only_plain_training_waits_for_the_metrics_of_each_micro_batch(
    trl: str, gathers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = replace(JOB, accumulation=16, trainer=True)
    monkeypatch.setattr(Job, "all_gather_bytes", job.all_gather_bytes)  # without those of DPO's reference
    link = network(1, latency=0.05)
    for method in methods(job):
        without, with_trl = (step(one, link, GPU, method).seconds for one in (job, replace(job, trl=trl)))
        if method.is_plain:
            assert with_trl - without == pytest.approx(gathers * link.latency)
        else:
            assert with_trl <= without


@pytest.mark.parametrize(("engine", "all_gathers"), [("fsdp2", 16), ("zero3", 16), ("zero2", 0)])
def test_dpo_gathers_a_sharded_reference_in_every_micro_batch(engine: str, all_gathers: int) -> None:
    sft = replace(JOB, accumulation=16, trainer=True, engine=engine, trl="sft")
    assert replace(sft, trl="dpo").fsdp_bytes - sft.fsdp_bytes == pytest.approx(all_gathers * 2e9)
