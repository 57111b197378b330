"""Run islands as threads over loopback connections, and stop, kill or disconnect them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from decent_opt import LocalAdamW
from decent_opt.integrations.ddp import decentralize
from decent_opt.islands import hand_over, shard
from decent_opt.islands.island import Island
from decent_opt.optim import Decentralized
from decent_opt.testing import RankPool, seeded
from tests.helpers.ports import reserve_port
from tests.islands.cluster_worker import say


def flat(tensors: Any) -> list[float]:
    return torch.cat([tensor.detach().flatten() for tensor in tensors]).tolist()


TIMEOUT = 30.0  # nothing here needs it; on a busy machine a living thread may be silent for long
BETWEEN_STEPS = threading.Lock()  # while a test holds it, no worker begins a step
# On a busy machine, a worker takes thousands of steps before ranks join it. Its weights must still change then.
DECAY = 0.999
PD = {"algorithm": "pd", "period": 2}
ONEBIT = {"algorithm": "onebit"}


def free_address() -> str:
    return f"127.0.0.1:{reserve_port()}"


def network(seed: int) -> nn.Sequential:
    with seeded(seed):
        return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 1))


class Worker(threading.Thread):
    """Trains until it is told to stop; takes the same steps as the others."""

    pauses_at = float("inf")  # the step after which it waits until this is raised

    def __init__(self, address: str, seed: int, options: dict[str, Any]) -> None:
        super().__init__(daemon=True)
        self.address, self.seed, self.options = address, seed, options
        self.optimizer: Decentralized | None = None
        self.last_step, self.dies_at, self.failure = 10**9, 10**9, None  # type: int, int, BaseException | None
        self.steps, self.evaluates = 0, False
        self.ends: Callable[[Island], None] = die  # at that step
        self.start()

    def run(self) -> None:
        try:
            self.train()
        except BaseException as error:
            self.failure = error

    def train(self) -> None:
        self.model = network(self.seed)
        options = {"timeout": TIMEOUT, **self.options}
        if options.pop("local", False):
            own = LocalAdamW(self.model.parameters(), lr=1e-2, model=self.model, **options)
            optimizer = decentralize(self.model, own, meet=self.address)
        else:
            base = torch.optim.AdamW(self.model.parameters(), lr=1e-2)
            optimizer = decentralize(self.model, base, meet=self.address, **options)
        self.scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 20, DECAY)
        hand_over(optimizer, scheduler=self.scheduler)
        self.start_step, self.optimizer = optimizer.decent_step, optimizer
        random = torch.Generator().manual_seed(self.seed)
        while optimizer.decent_step < self.last_step:
            x = torch.randn(8, 8, generator=random)
            optimizer.zero_grad()
            self.loss = (self.model(x) - x.sum(1, keepdim=True)).square().mean()
            self.loss.backward()
            optimizer.step()
            self.scheduler.step()
            self.steps += 1
            if optimizer.decent_step >= self.dies_at:
                self.ends(island_of(self))
                return
            with BETWEEN_STEPS:
                pass
            time.sleep(0.002)
            while optimizer.decent_step >= self.pauses_at:
                time.sleep(0.01)
        if self.evaluates:
            with optimizer.averaged():
                pass
        optimizer.consensus_()
        optimizer.close()


def island_of(worker: Worker) -> Island:
    return worker.optimizer.rounds.elastic._training.island


def die(island: Island) -> None:
    """As a process does that is killed: its connections end, and nothing is said."""
    island._closed = True
    island.connections._listener.close()
    for link in list(island.connections._links.values()):
        link.close()


def wait_until(condition: Callable[[], bool], workers: list[Worker]) -> None:
    until = time.monotonic() + 240  # before the time limit of a test, which would not tell how things stand
    while not condition():
        for worker in workers:
            if worker.failure is not None:
                raise worker.failure
        assert time.monotonic() < until, f"it takes too long; the islands see {[members(w) for w in workers]} members"
        time.sleep(0.01)


def stop_soon(workers: list[Worker], file: Path | None = None) -> None:
    """Name a last step that nobody has passed yet; islands in other processes read it in the file."""
    with BETWEEN_STEPS:
        last = (max(worker.optimizer.decent_step for worker in workers) + 30) | 1  # odd: a round may make them equal
        for worker in workers:
            worker.last_step = last
        if file is not None:
            say(file, last)


def check_two_ranks_join(pool: RankPool, train: Callable[..., Any], options: dict[str, Any], last: Path) -> None:
    """Let an island of two ranks join a worker's run, and check that all three end with the same model.

    `train(rank, address, last)` trains until the step in that file, and returns what the ranks must have in common.
    """
    address = free_address()
    worker = Worker(address, 0, options)
    worker.evaluates = True

    def stop() -> None:
        wait_until(lambda: members(worker) == 2, [worker])
        steps = worker.optimizer.decent_step
        wait_until(lambda: worker.optimizer.decent_step > steps + 20, [worker])
        stop_soon([worker], last)

    wait_until(lambda: worker.steps > 10, [worker])
    stopping = threading.Thread(target=stop, daemon=True)
    stopping.start()
    one, other = pool.run(train, 2, (address, str(last)))
    stopping.join(5)
    worker.join(60)
    assert worker.failure is None
    assert one.pop("shard") == (2, 4) and other.pop("shard") == (3, 4)
    assert one == other
    assert one["began"] > 10 and one["steps"] == one["epoch"] == worker.last_step
    assert one["after"] == one["average"] == flat(worker.model.parameters())


def end(workers: list[Worker]) -> None:
    """All stop at the same step, and leave."""
    stop_soon(workers)
    for worker in workers:
        worker.join(60)
        if worker.failure is not None:
            raise worker.failure
        assert not worker.is_alive()


def members(worker: Worker) -> int:
    return 0 if worker.optimizer is None else shard(worker.optimizer)[1]


def cut(one: Worker) -> None:
    """The link between an island and all others breaks."""
    island = island_of(one)
    with island._changed:  # at once: else it reports the first loss over the second link, and splits the others
        for link in list(island.connections._links.values()):
            link.close()
