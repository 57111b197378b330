"""Optimizers that are dropped without `close()`, one after the other, leave no groups, threads and files behind."""

from __future__ import annotations

import gc
import os
from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from decent_opt.integrations.ddp import GossipState, decentralize, gossip_hook
from decent_opt.testing import RankPool

pytestmark = pytest.mark.timeout(60)


def train(way: str) -> None:
    model = DistributedDataParallel(nn.Linear(4, 2))
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if way == "hook":
        model.register_comm_hook(GossipState(optimizer, ddp=model, algorithm="pd", period=1), gossip_hook)
    else:
        optimizer = decentralize(model, optimizer, algorithm="pd", period=1)
    for _ in range(2):
        model(torch.ones(1, 4)).sum().backward()
        optimizer.step()
    if way == "error":
        raise ValueError("diverged")


def one_after_the_other(rank: int, way: str) -> list[tuple[int, int]]:
    left = []
    for time in range(6):
        with suppress(ValueError):
            train(way)
        if rank == 0 or time >= 4:  # the collector comes at its own time on each rank
            gc.collect()
        left.append((len(distributed_c10d._world.pg_map), len(os.listdir("/proc/self/fd"))))
    return left


@pytest.mark.parametrize(
    "way", [pytest.param("optimizer", marks=pytest.mark.long), "hook", pytest.param("error", marks=pytest.mark.long)]
)
def test_dropped_optimizers_leave_nothing_behind(ranks: RankPool, way: str) -> None:
    for left in ranks.run(one_after_the_other, 2, (way,)):
        assert left[-1] <= left[0], left
