"""A worker of an island on a host of the emulated cluster: it trains until a file says at which step to stop."""

from __future__ import annotations

import gc
import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.peer_loss import problem
from decent_opt import Decentralized
from decent_opt.integrations.ddp import decentralize
from decent_opt.islands import shard
from decent_opt.testing import seeded

TIMEOUT, LR = 10.0, 0.05
LAST = 200  # steps in which the learning rate falls to 0, so that the loss is near that of the noise
OPTIONS = {"algorithm": "pd", "period": 2, "topology": "ring"}


def network() -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))


def learn(model: nn.Module, optimizer: Decentralized, workers: list[int], left: int) -> None:
    """A step on the samples of these workers; `left` are to come, this one included."""
    for group in optimizer.param_groups:
        group["lr"] = LR * min(1.0, left / LAST)
    samples = [problem(worker, optimizer.decent_step) for worker in workers]
    x, y = (torch.cat(parts) for parts in zip(*samples, strict=True))
    optimizer.zero_grad()
    (model(x).squeeze(1) - y).square().mean().backward()
    optimizer.step()


def loss_of(model: nn.Module) -> float:
    x, y = problem(99, 0, rows=1000)
    return float((model(x).squeeze(1) - y).square().mean().detach())


def undisturbed(island: int, hosts: list[int], steps: int) -> float:
    """The loss of a run of these hosts alone, each one worker that has the samples of both."""
    model = network()
    base = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
    optimizer = Decentralized(base, model=model, **OPTIONS)
    for step in range(steps):
        learn(model, optimizer, [2 * hosts[island], 2 * hosts[island] + 1], steps - step)
    optimizer.consensus_()
    return loss_of(model)


def say(path: Path, what: Any) -> None:
    """At once, for whoever reads it meanwhile."""
    path.with_suffix(".new").write_text(json.dumps(what))
    path.with_suffix(".new").rename(path)


def main(folder: Path, host: int, meet: str) -> None:
    worker, stop = 2 * host + dist.get_rank(), folder / "stop"
    model = DistributedDataParallel(network())
    base = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
    optimizer = decentralize(model, base, meet=meet, timeout=TIMEOUT, **OPTIONS)
    seconds, jumps = [0.0], 0
    while (left := int(stop.read_text()) - optimizer.decent_step if stop.exists() else LAST) > 0:
        began, before = time.monotonic(), optimizer.decent_step
        learn(model, optimizer, [worker], left)
        seconds.append(time.monotonic() - began)
        jumps += optimizer.decent_step != before + 1
        seen = {"step": optimizer.decent_step, "islands": shard(optimizer)[1] // 2}
        say(folder / f"{worker}.json", {**seen, "jumps": jumps, "longest": sorted(seconds)[-5:]})
        time.sleep(0.04 if seen["islands"] > 1 else 0.2)  # An island that is cut off must not get ahead.
    optimizer.consensus_()
    say(folder / f"{worker}-loss.json", loss_of(model))
    optimizer.close()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
    gc.collect()  # freeing DDP after its group can deadlock; see "Crash at exit" in docs/troubleshooting.md
    dist.destroy_process_group()
