"""An island of two ranks with DDP joins a run whose first island is a thread of this process."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError
from decent_opt.integrations.ddp import decentralize
from decent_opt.islands import hand_over, shard
from decent_opt.testing import RankFailed, RankPool
from tests.islands.training import (
    DECAY,
    PD,
    TIMEOUT,
    Worker,
    check_two_ranks_join,
    flat,
    free_address,
    members,
    network,
    wait_until,
)


def train(rank: int, address: str, last: str) -> dict[str, Any]:
    model = network(5)
    ddp = DistributedDataParallel(model)
    base = torch.optim.AdamW(model.parameters(), lr=1e-2)
    optimizer = decentralize(ddp, base, meet=address, algorithm="pd", timeout=TIMEOUT, period=2, averaged_moment=True)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 20, DECAY)
    hand_over(optimizer, scheduler=scheduler)
    began, seen = optimizer.decent_step, shard(optimizer)
    random = torch.Generator().manual_seed(rank)
    with pytest.raises(ConfigError, match=r"Islands must have one rank to use join\(\) with meet"), optimizer.join():
        pass
    while not Path(last).exists() or optimizer.decent_step < int(Path(last).read_text()):
        x = torch.randn(8, 8, generator=random)
        optimizer.zero_grad()
        (ddp(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        scheduler.step()
    before = flat(model.parameters())
    with optimizer.averaged():
        average = flat(model.parameters())
    assert flat(model.parameters()) == before != average
    optimizer.consensus_()
    optimizer.close()
    moments = flat(base.state[p][name] for p in model.parameters() for name in ("exp_avg", "exp_avg_sq"))
    result = {"began": began, "shard": seen, "steps": optimizer.decent_step, "epoch": scheduler.last_epoch}
    return {**result, "before": before, "average": average, "after": flat(model.parameters()), "moments": moments}


def test_the_ranks_of_an_island_stay_equal(ranks: RankPool, tmp_path: Path) -> None:
    check_two_ranks_join(ranks, train, {**PD, "averaged_moment": True}, tmp_path / "last")


def refused(rank: int, address: str) -> str:
    model = nn.Linear(8, 1)
    ddp = DistributedDataParallel(model)
    began = time.monotonic()
    try:
        decentralize(ddp, torch.optim.AdamW(model.parameters()), meet=address, algorithm="onebit", timeout=TIMEOUT)
    except ConfigError as error:
        assert time.monotonic() - began < 10
        return str(error)
    return "taken in"


def test_errors_reach_all_ranks(ranks: RankPool) -> None:
    address = free_address()
    worker = Worker(address, 0, PD)
    wait_until(lambda: worker.steps > 3, [worker])
    one, other = ranks.run(refused, 2, (address,))
    assert "must be the same on all islands" in one
    assert other.startswith("rank 0 rejected its configuration") and one in other
    worker.last_step = 0
    worker.join(60)


def told_to_leave(rank: int, address: str, handled: bool) -> tuple[list[str], tuple[int, int]]:
    """SIGTERM comes inside a step, and again between two; what was there before handles it, too."""
    events: list[str] = []
    signal.signal(signal.SIGTERM, (lambda *_: events.append("handled")) if handled else signal.SIG_DFL)
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 1))
    base = torch.optim.AdamW(model.parameters())
    optimizer = decentralize(model, base, meet=address, algorithm="pd", timeout=TIMEOUT, period=2)
    assert shard(optimizer) == (1, 2)

    def tell(*_: object) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        events.append("the step goes on")

    base.register_step_pre_hook(tell)
    for _ in range(3):
        model(torch.randn(8, 8)).square().mean().backward()
        optimizer.step()
        events.append("the step has ended")
        if handled:
            break
    optimizer.step()  # alone
    return events, shard(optimizer)


def test_sigterm(ranks: RankPool) -> None:
    address = free_address()
    worker = Worker(address, 0, PD)
    wait_until(lambda: worker.steps > 3, [worker])
    ((events, place),) = ranks.run(told_to_leave, 1, (address, True))
    # The handler that was there handles the second signal alone.
    assert events == ["the step goes on", "handled", "the step has ended", "handled", "the step goes on"]
    assert place == (0, 1)
    wait_until(lambda: members(worker) == 1, [worker])
    with pytest.raises(RankFailed, match="died with exit code -15"):
        ranks.run(told_to_leave, 1, (address, False))
    wait_until(lambda: members(worker) == 1, [worker])
    worker.last_step = 0
    worker.join(60)
    assert worker.failure is None
