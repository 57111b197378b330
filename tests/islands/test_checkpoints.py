"""A run restarts from the checkpoint of any kind of island, and other islands can join it."""

from __future__ import annotations

import itertools
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from decent_opt import Decentralized, checkpoint
from decent_opt.integrations import ddp, fsdp
from decent_opt.islands import shard
from decent_opt.testing import RankPool, seeded
from tests.helpers.combinations import quick
from tests.islands.cluster_worker import say
from tests.islands.sharded import OPTIONS, flat
from tests.islands.training import (
    BETWEEN_STEPS,
    TIMEOUT,
    Worker,
    free_address,
    members,
    stop_soon,
    wait_until,
)


def make(kind: str, address: str, options: dict[str, Any]) -> tuple[nn.Module, Decentralized]:
    with seeded(5):
        model: nn.Module = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 1))
    if kind == "shards":
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    whole = DistributedDataParallel(model) if kind == "copies" else model
    base = torch.optim.AdamW(model.parameters(), lr=1e-2)
    join = fsdp.decentralize if kind == "shards" else ddp.decentralize
    return whole, join(whole, base, meet=address, timeout=TIMEOUT, **options)


def train(rank: int, kind: str, address: str, folder: str, options: dict[str, Any], again: bool) -> dict[str, Any]:
    """Until a file says at which step to stop; then save, or end the run with the others."""
    saved, stop = Path(folder) / "saved", Path(folder) / f"stop {again}"
    model, optimizer = make(kind, address, options)
    extra = checkpoint.load(saved, model=model, optimizer=optimizer) if again else None
    result = {"began": optimizer.decent_step, "extra": extra, "loaded": flat(model.parameters())}
    if again and rank == 0:
        (Path(folder) / "begun").touch()
    random = torch.Generator().manual_seed(rank)
    while not stop.exists() or optimizer.decent_step < int(stop.read_text()):
        x = torch.randn(8, 8, generator=random)
        optimizer.zero_grad()
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
    if again:
        optimizer.consensus_()
    else:
        checkpoint.save(saved, model=model, optimizer=optimizer, extra=optimizer.decent_step)
    result |= {"steps": optimizer.decent_step, "islands": shard(optimizer)[1], "after": flat(model.parameters())}
    optimizer.close()
    return result


@pytest.mark.parametrize(
    ("kind", "name"), quick([("shards", "signs")], itertools.product(["one", "copies", "shards"], OPTIONS))
)
def test_run_restarts_from_island_checkpoint(ranks: RankPool, tmp_path: Path, kind: str, name: str) -> None:
    options = OPTIONS[name]
    number, addresses = 1 if kind == "one" else 2, [free_address(), free_address()]
    workers = [Worker(addresses[0], 0, options)]

    def end_first_life() -> None:
        wait_until(lambda: members(workers[0]) == 2, workers)
        with BETWEEN_STEPS:
            say(tmp_path / "stop False", workers[0].optimizer.decent_step + 21)

    def end_second_life() -> None:
        wait_until((tmp_path / "begun").exists, workers)
        workers.append(Worker(addresses[1], 1, options))
        wait_until(lambda: members(workers[1]) == 2, workers)
        stop_soon(workers[1:], tmp_path / "stop True")

    lives = []
    wait_until(lambda: workers[0].steps > 10, workers)
    for again, conduct in ((False, end_first_life), (True, end_second_life)):
        conducting = threading.Thread(target=conduct, daemon=True)
        conducting.start()
        lives.append(ranks.run(train, number, (kind, addresses[again], str(tmp_path), options, again)))
        conducting.join(5)
        workers[0].last_step = 0  # the first run ends
    for worker in workers:
        worker.join(60)
        assert worker.failure is None and not worker.is_alive()
    first, second = lives[0][0], lives[1][0]
    assert first["islands"] == second["islands"] == 2 * number
    assert second["began"] == second["extra"] == first["steps"] > 10
    assert second["loaded"] == first["after"]
    assert second["steps"] == workers[1].last_step > first["steps"] + 30
    assert [life["after"] for life in lives[1]] == [flat(workers[1].model.parameters())] * number
