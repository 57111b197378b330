"""An island of two ranks with FSDP2 joins a run whose first island is a thread of this process, with a whole model."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from decent_opt import ConfigError
from decent_opt.integrations import fsdp
from decent_opt.islands import hand_over, shard
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.islands.sharded import OPTIONS, flat
from tests.islands.training import (
    DECAY,
    PD,
    TIMEOUT,
    Worker,
    cut,
    free_address,
    island_of,
    members,
    network,
    stop_soon,
    wait_until,
)


def sharded() -> nn.Module:
    """17 features: the shards differ in size, and one of the last bias is empty."""
    model = network(5)
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def train(rank: int, address: str, last: str, options: dict[str, Any]) -> dict[str, Any]:
    model = sharded()
    base = torch.optim.AdamW(model.parameters(), lr=1e-2)
    optimizer = fsdp.decentralize(model, base, meet=address, timeout=TIMEOUT, **options)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 20, DECAY)
    hand_over(optimizer, scheduler=scheduler)
    began, seen = optimizer.decent_step, shard(optimizer)
    random = torch.Generator().manual_seed(rank)
    moments = flat(base.state[p]["exp_avg"] for p in model.parameters())
    while not Path(last).exists() or optimizer.decent_step < int(Path(last).read_text()):
        x = torch.randn(8, 8, generator=random)
        optimizer.zero_grad()
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        scheduler.step()
    before = flat(model.parameters())
    with optimizer.averaged():
        average = flat(model.parameters())
        model(x)
    assert flat(model.parameters()) == before != average
    optimizer.consensus_()
    optimizer.close()
    assert base.param_groups[0]["lr"] == pytest.approx(1e-2 * DECAY ** (optimizer.decent_step // 20))
    result = {"began": began, "shard": seen, "steps": optimizer.decent_step, "epoch": scheduler.last_epoch}
    return {**result, "average": average, "after": flat(model.parameters()), "moments": moments}


@pytest.mark.parametrize("name", quick(["signs"], OPTIONS))
def test_shards_train_with_whole_models(ranks: RankPool, tmp_path: Path, name: str) -> None:
    address, last, options = free_address(), tmp_path / "last", OPTIONS[name]
    workers = [Worker(address, 0, options)]
    workers[0].evaluates = True

    def see_to_it() -> None:
        """The run loses its first island, where the others have met, and gets another one; then it ends."""
        wait_until(lambda: members(workers[0]) == 2, workers)
        workers.append(Worker(address, 1, options))
        workers[1].evaluates = True
        wait_until(lambda: members(workers[1]) == 3, workers)
        workers[0].dies_at = workers[0].optimizer.decent_step + 7
        wait_until(lambda: members(workers[1]) == 2, workers)
        workers.append(Worker(island_of(workers[1]).me.address, 2, options))
        workers[2].evaluates = True
        wait_until(lambda: members(workers[2]) == 3, workers)
        stop_soon(workers[1:], last)

    wait_until(lambda: workers[0].steps > 10, workers)
    conducting = threading.Thread(target=see_to_it, daemon=True)
    conducting.start()
    one, other = ranks.run(train, 2, (address, str(last), options))
    conducting.join(5)
    for worker in workers:
        worker.join(60)
        assert worker.failure is None and not worker.is_alive()
    assert one.pop("shard") == (2, 4) and other.pop("shard") == (3, 4)
    assert one == other
    assert one["began"] > 10 and one["steps"] == one["epoch"] == workers[1].last_step
    assert any(one["moments"])  # the run's: it had taken no step of its own
    assert one["after"] == one["average"] == flat(workers[1].model.parameters()) == flat(workers[2].model.parameters())


@pytest.mark.long
def test_shards_rejoin_after_partition(ranks: RankPool, tmp_path: Path) -> None:
    address, last = free_address(), tmp_path / "last"
    worker = Worker(address, 0, PD)
    worker.evaluates = True

    def see_to_it() -> None:
        """Both sides train on; the island of two ranks finds the other one again, and joins it."""
        for islands in (2, 1, 2):
            wait_until(lambda islands=islands: members(worker) == islands, [worker])
            steps = worker.steps
            wait_until(lambda steps=steps: worker.steps > steps + 20, [worker])
            if not cuts:
                cuts.append(cut(worker))
        stop_soon([worker], last)

    cuts: list[None] = []
    wait_until(lambda: worker.steps > 10, [worker])
    conducting = threading.Thread(target=see_to_it, daemon=True)
    conducting.start()
    one, other = ranks.run(train, 2, (address, str(last), PD))
    conducting.join(5)
    worker.join(60)
    assert worker.failure is None and cuts
    del one["shard"], other["shard"]
    assert one == other
    assert one["steps"] == one["epoch"] == worker.last_step
    assert one["after"] == one["average"] == flat(worker.model.parameters())


def refused(rank: int, address: str) -> list[str]:
    said = []
    for model, options in (
        (nn.Linear(8, 1), {}),
        (sharded(), {"topology": [[1.0]]}),
        (sharded(), {"warmup_steps": 5}),
        (sharded(), {"period": 7}),
    ):
        with pytest.raises(ConfigError) as error:
            fsdp.decentralize(
                model,
                torch.optim.AdamW(model.parameters()),
                meet=address,
                **{"algorithm": "pd", "timeout": TIMEOUT, **options},
            )
        said.append(str(error.value))
    return said


def test_errors_reach_all_ranks(ranks: RankPool) -> None:
    address = free_address()
    worker = Worker(address, 0, PD)
    wait_until(lambda: worker.steps > 3, [worker])
    for said in ranks.run(refused, 2, (address,)):
        assert "model must be sharded by torch.distributed.fsdp.fully_shard" in said[0]
        assert said[1].startswith("topology must be a name with meet")
        assert said[2].startswith("warmup_steps must be 0 with meet")
        assert "period must be the same on all islands, got 2 in the run and 7 on this island" in said[3]
    worker.last_step = 0
    worker.join(60)
    assert worker.failure is None
