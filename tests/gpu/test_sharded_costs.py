"""The launches, waits and PCIe traffic of the sharded collectives follow from their design, as the planner assumes."""

from __future__ import annotations

import math
from contextlib import ExitStack, closing
from pkgutil import resolve_name
from unittest import mock

import pytest
import torch
from emulated_gpu.checks import counted

from benchmarks.gpu.models import MODELS
from benchmarks.gpu.sharded import ShardedRank
from decent_opt.allreduce.sharded import differences, fast_path
from decent_opt.communication import DistributedTransport
from decent_opt.planner import host_memory
from decent_opt.planner.job import Job
from tests.gpu.backends import own_ranks as own_ranks
from tests.gpu.backends import run_with as run_with

pytestmark = pytest.mark.emulated
HOST_SIZE = 8
WIDTH = 512
ROOT = [(WIDTH, WIDTH), (WIDTH, WIDTH), (WIDTH,)]
LAYER = [(WIDTH // 2, WIDTH), (WIDTH // 2, WIDTH), (WIDTH,)]
SHRINK = 16  # each dimension. The limits on sizes shrink with the matrices, so the counts are those of the real model.
LIMITS = [
    "decent_opt.allreduce.sharded.cache.CHUNK_BYTES",
    "decent_opt.allreduce.sharded.differences.BATCH_BYTES",
    "decent_opt.allreduce.sharded.differences.KEPT_BYTES",
    "decent_opt.allreduce.sharded.host.STAGE_BYTES",
    "decent_opt.allreduce.sharded.messages.PIECE_ELEMENTS",
    "decent_opt.allreduce.sharded.packed_copies.MAX_PACKED_BYTES",
    "decent_opt.allreduce.sharded.planned_updates.WINDOW_BYTES",
    "decent_opt.collectives.memory._SLAB_BYTES",
]


def count_micro_batches(_, shapes, engine, hosts, kept_bytes=differences.KEPT_BYTES):
    """Return the counts of the first, a middle and the last micro-batch of a step on the fast path."""
    rank = ShardedRank(shapes, engine, "allreduce", hosts, HOST_SIZE, DistributedTransport())
    parts = []
    with (
        closing(rank),
        mock.patch.object(fast_path, "STRICT_STEPS", 1),
        mock.patch.object(differences, "KEPT_BYTES", kept_bytes),
    ):
        for _ in range(3):
            rank.step()
        for hold in (True, True, False):
            with counted() as counts:
                rank.micro_batch(hold)
            parts.append(counts)
    return parts


@pytest.mark.parametrize(("engine", "hosts", "kept_bytes"), [("fsdp2", 4, 2**27), ("zero3", 2, 2**27), ("zero3", 2, 0)])
def test_waits_and_pcie_traffic_are_those_of_the_planner(run_with, engine, hosts, kept_bytes):
    shapes = [ROOT, LAYER, LAYER]
    (parts,) = run_with("nccl", count_micro_batches, 1, shapes, engine, hosts, kept_bytes)
    assert [part.syncs.total() for part in parts] == [3, 2, 2]

    scale = 10**5  # For a small model, the planner expects ZeRO-3 to keep its weights for the backward pass.
    parameters = scale * sum(math.prod(shape) for group in shapes for shape in group)
    settings = {"precision": "bf16-mixed", "engine": engine, "accumulation": 3, "embeddings": scale * 2 * WIDTH**2}
    with mock.patch.object(host_memory, "KEPT_BYTES", scale * kept_bytes):
        planned = host_memory.cache(Job(hosts * HOST_SIZE, parameters, 1.0, HOST_SIZE, **settings))
    # The tolerance allows for the norms, and for the checksums that the host reads.
    assert sum(part.bytes_to_device for part in parts) == pytest.approx(planned.upload / scale, rel=0.03)
    assert sum(part.bytes_to_host for part in parts) == pytest.approx(planned.download / scale, rel=0.03)


def test_the_planner_has_the_limits_of_the_kept_differences():
    assert (host_memory.KEPT_BYTES, host_memory.KEPT_SHARE) == (differences.KEPT_BYTES, differences.KEPT_SHARE)


@pytest.mark.parametrize(("engine", "most_launches", "syncs"), [("fsdp2", 700, 5), ("zero3", 2640, 9)])
def test_the_costs_of_a_step_of_1b_parameters(run_with, engine, most_launches, syncs):
    plain, ours = run_with("nccl", count_steps_of_1b, 1, engine)[0]
    assert ours.launches - plain.launches <= most_launches
    assert ours.syncs.total() == syncs


def count_steps_of_1b(_, engine):
    """Return the counts of a step without and with decent-opt, as in the benchmark `overhead`."""
    shapes = [[tuple(size // SHRINK for size in shape) for shape in group] for group in MODELS["1B"].shapes()]
    steps = []
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(fast_path, "STRICT_STEPS", 1))
        for name in LIMITS:
            stack.enter_context(mock.patch(name, resolve_name(name) // SHRINK**2))
        for method in ("plain", "allreduce"):
            torch.manual_seed(0)
            rank = stack.enter_context(closing(ShardedRank(shapes, engine, method, 2, 1, DistributedTransport())))
            for _ in range(4):
                rank.step()
            with counted() as counts:
                rank.step()
            steps.append(counts)
    return steps


def test_launches_hardly_grow_with_the_hosts(run_with):
    shapes = [ROOT, *[LAYER] * 4]
    few, many = run_with("nccl", launches_of_a_middle_micro_batch, 1, shapes)[0]
    assert many <= 1.5 * few


def launches_of_a_middle_micro_batch(rank, shapes):
    return [count_micro_batches(rank, shapes, "zero3", hosts)[1].launches for hosts in (2, 8)]
