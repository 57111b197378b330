"""The planner's bytes match those that the collectives count while AdamW updates a layer of SmolLM2-135M's width."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache

import pytest
import torch

from decent_opt.compression import lossless
from decent_opt.compression.hadamard import MessageLayout
from decent_opt.compression.public_copy import PROBE, Segment, publish_in_torch_
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.config.shares import weight_share_for
from decent_opt.planner.job import Job
from decent_opt.planner.message_sizes import UPDATE_RMS, difference_bits
from decent_opt.planner.step_time import step
from decent_opt.sparse.public_weights import look_ahead
from tests.allreduce.sharded.connected import TWO_BY_TWO, on_hosts, reduce
from tests.planner.estimates import ALLREDUCE_HOST_SHARDS, ALLREDUCE_SHARDED, GPU, network

WIDTH = 576
RANK = 16
STEPS = 40  # The step in the middle is counted.
LINEAR = [(WIDTH, WIDTH), (192, WIDTH), (192, WIDTH), (WIDTH, WIDTH), (1536, WIDTH), (1536, WIDTH), (WIDTH, 1536)]
DENSE = [*LINEAR[:2], (WIDTH,)]
ADAPTERS = [shape for rows, columns in LINEAR for shape in ((RANK, columns), (rows, RANK))]

FULL = Job(4, sum(map(math.prod, DENSE)), 1.0, 2, steps=STEPS, precision="bf16-mixed", accumulation=2, engine="fsdp2")
FULL = replace(FULL, learning_rate=2e-5, width=WIDTH)
LORA = replace(FULL, adapters=sum(map(math.prod, ADAPTERS)), lora_rank=RANK, learning_rate=2e-4)


@cache
def two_steps(job: Job) -> list[list[torch.Tensor]]:
    """Return the trained weights as they are gathered before and after a step on noisy gradients."""
    torch.manual_seed(0)
    if job.adapters:
        weights = [(2 * torch.rand(shape) - 1) / shape[1] ** 0.5 * (shape[0] == RANK) for shape in ADAPTERS]
    else:
        dtype = torch.bfloat16 if job.precision == "bf16" else torch.float32
        weights = [(job.weight_rms * torch.randn(shape)).to(dtype) for shape in DENSE]
    optimizer = torch.optim.AdamW(weights, job.learning_rate)
    history = []
    for _ in range(STEPS // 2):
        for weight in weights:
            weight.grad = torch.randn_like(weight)
        optimizer.step()
        history.append([w.to(torch.float32 if job.precision == "fp32" else torch.bfloat16, copy=True) for w in weights])
    return history[-2:]


def counted(job: Job, hosts: list[list[int]]) -> int:
    """Return the bytes that leave the first host in a step, once the cache is full."""
    steps = two_steps(job)
    frozen = [torch.randn(shape).bfloat16() for shape in DENSE if job.adapters]

    def work(rank, collectives, sent):
        for weights in steps:
            sent()
            for micro in range(job.accumulation):
                own = torch.cat([weight.view(job.workers, -1)[rank] for weight in (*frozen, *weights)])
                collectives.weights.gather_(own.repeat(job.workers), [("layer", len(own))])
                sizes = [[weight.numel() // job.workers] * job.workers for weight in weights]
                reduce(collectives, dict(enumerate(weights)), sizes.__getitem__, hold=micro < job.accumulation - 1)
        return sent()

    return sum(on_hosts(hosts, work, lambda rank: {"micro_batches": job.accumulation})[: job.gpus_per_host])


@pytest.mark.parametrize(
    "job",
    [
        FULL,
        LORA,
        replace(FULL, weight_rms=0.2),
        replace(FULL, learning_rate=1e-3),
        replace(FULL, precision="bf16"),
        replace(FULL, precision="fp32"),
        replace(FULL, workers=3, gpus_per_host=1),
    ],
)
def test_sharding_across_hosts_sends_the_planned_bytes(job: Job) -> None:
    sent = counted(job, TWO_BY_TWO if job.hosts == 2 else [[0], [1], [2]])
    planned = step(job, network(1), GPU, ALLREDUCE_SHARDED).sent
    assert planned == pytest.approx(sent, rel=0.05)  # The planner does not know each matrix's shape.


@pytest.mark.parametrize(("job", "shapes"), [(FULL, DENSE[:2]), (LORA, ADAPTERS)])
def test_one_replica_per_host_sends_the_planned_bytes(job: Job, shapes: list[tuple[int, int]]) -> None:
    tiles = [tile for rows, columns in shapes for tile in tiles_of(Matrix(0, rows // 2, columns))]
    per_rank = MessageLayout(tiles, 4, torch.bfloat16).nbytes
    assert step(job, network(1), GPU, ALLREDUCE_HOST_SHARDS).sent == pytest.approx(2 * per_rank, rel=0.05)


@pytest.mark.parametrize("has_masters", [True, False])
def test_the_bits_of_weight_differences_are_the_codecs(has_masters: bool) -> None:
    weights, update = torch.randn(2, 2**17, generator=torch.Generator().manual_seed(1))
    old = weights.bfloat16()
    for size in (1e-7, 2e-5, 5e-5, 2e-4, 5e-4, 2e-3, 5e-3, 0.02, 0.05, 0.2, 5):  # between the measured points
        new = ((weights if has_masters else old) + size * update).bfloat16()
        bits = 8 * len(lossless.encode(new, old)) / len(old)
        assert difference_bits(size, has_masters) == pytest.approx(bits, rel=0.05, abs=0.03)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("update", "slices"), [(2e-5, 2), (5e-4, 2), (5e-3, 2), (0.05, 2), (5e-4, 4), (5e-4, 16)])
def test_the_bits_of_weight_differences_are_the_presets(dtype: torch.dtype, update: float, slices: int) -> None:
    torch.manual_seed(0)
    share = weight_share_for(slices)
    weights = torch.randn(2**14).to(dtype)
    optimizer = torch.optim.AdamW([weights], update / UPDATE_RMS)
    segment = Segment(weights, torch.zeros_like(weights).bfloat16(), weights[:PROBE].clone())
    for _ in range(60):
        before = weights.clone()
        weights.grad = torch.randn_like(weights)
        optimizer.step()
        publish_in_torch_([segment], before, look_ahead(0.9, slices, share), share)
    bits = 8 * len(lossless.encode(weights.bfloat16(), before.bfloat16())) / len(weights)
    # The threshold comes from a sample, so the share varies by about a tenth. The fit is high for small updates.
    assert 0.8 < difference_bits(update, dtype == torch.float32, share) / bits < 1.5
