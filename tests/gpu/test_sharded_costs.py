"""The launches, waits and PCIe traffic of the sharded collectives follow from their design, as the planner assumes."""

from __future__ import annotations

import math
from contextlib import closing
from unittest import mock

import pytest
from emulated_gpu.checks import counted

from benchmarks.gpu.sharded import ShardedRank
from decent_opt.allreduce.sharded import fast_path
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


def count_micro_batches(_, shapes, engine, hosts):
    """Return the counts of the first, a middle and the last micro-batch of a step on the fast path."""
    rank = ShardedRank(shapes, engine, "allreduce", hosts, HOST_SIZE, DistributedTransport())
    parts = []
    with closing(rank), mock.patch.object(fast_path, "STRICT_STEPS", 1):
        for _ in range(3):
            rank.step()
        for hold in (True, True, False):
            with counted() as counts:
                rank.micro_batch(hold)
            parts.append(counts)
    return parts


@pytest.mark.parametrize(("engine", "hosts"), [("fsdp2", 4), ("zero3", 2)])
def test_waits_and_pcie_traffic_are_those_of_the_planner(run_with, engine, hosts):
    shapes = [ROOT, LAYER, LAYER]
    (parts,) = run_with("nccl", count_micro_batches, 1, shapes, engine, hosts)
    assert [part.syncs.total() for part in parts] == [3, 2, 2]

    scale = 10**5  # For a small model, the planner expects ZeRO-3 to keep its weights for the backward pass.
    parameters = scale * sum(math.prod(shape) for group in shapes for shape in group)
    settings = {"precision": "bf16-mixed", "engine": engine, "accumulation": 3, "embeddings": scale * 2 * WIDTH**2}
    planned = host_memory.cache(Job(hosts * HOST_SIZE, parameters, 1.0, HOST_SIZE, **settings))
    # The tolerance allows for the norms, and for the checksums that the host reads.
    assert sum(part.bytes_to_device for part in parts) == pytest.approx(planned.upload / scale, rel=0.03)
    assert sum(part.bytes_to_host for part in parts) == pytest.approx(planned.download / scale, rel=0.03)


def test_launches_hardly_grow_with_the_hosts(run_with):
    shapes = [ROOT, *[LAYER] * 4]
    few, many = run_with("nccl", launches_of_a_middle_micro_batch, 1, shapes)[0]
    assert many <= 1.5 * few


def launches_of_a_middle_micro_batch(rank, shapes):
    return [count_micro_batches(rank, shapes, "zero3", hosts)[1].launches for hosts in (2, 8)]
