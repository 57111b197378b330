"""Seconds and bytes that a step takes with a method, on the ranks that torch.distributed knows.

speed.py starts this file on each of its hosts. The model computes without the processor: where a GPU would be busy it
sleeps, in the backward pass layer by layer, so that DDP's messages travel meanwhile. So the processor is there for the
methods' own work, and the network is what is measured.
"""

from __future__ import annotations

import itertools
import json
import os
import statistics
import sys
import time
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.methods import find

LAYERS = 10
ALONE = 6  # first steps without an exchange, which are slower and not measured; as many at least follow


class Pause(torch.autograd.Function):
    """Passes everything on, and sleeps in the backward pass."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, seconds: float) -> Tensor:
        ctx.seconds = seconds
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        time.sleep(ctx.seconds)
        return gradient, None


class Sleeper(nn.Module):
    """Linear layers that take `seconds` for a step: a third of it forward, the rest backward."""

    def __init__(self, parameters: float, seconds: float) -> None:
        super().__init__()
        self.seconds, self.width = seconds, round((parameters / LAYERS) ** 0.5)
        self.layers = nn.ModuleList(nn.Linear(self.width, self.width, bias=False) for _ in range(LAYERS))

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self.seconds / 3)
        for layer in self.layers:
            x = Pause.apply(layer(x), self.seconds * 2 / 3 / LAYERS)
        return x


OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=1e-4, momentum=0.9),
    "adamw": partial(torch.optim.AdamW, lr=1e-6, fused=True),
}


def measure(
    rank: int,
    method: str,
    millions: float,
    compute: float,
    seconds: float = 10.0,
    optimizer: str = "sgd",
    window: list[int] | None = None,
) -> dict[str, float]:
    """Train for about `seconds`, in whole periods of the method. Collective; the numbers are equal on all ranks.

    Args:
        method: a name of methods.py.
        millions: parameters of the model, in millions.
        compute: seconds that the computation of a step takes.
        optimizer: a name of `OPTIMIZERS`.
        window: the first and the last step that are measured, counted from 1, however long they take.
    """
    torch.manual_seed(0)
    model = Sleeper(1e6 * millions, compute)
    base = OPTIMIZERS[optimizer](model.parameters())
    batch = torch.randn(1, model.width, generator=torch.Generator().manual_seed(rank))

    def steps(count: int, replica: nn.Module, stepped: torch.optim.Optimizer) -> list[float]:
        times = [time.perf_counter()]
        for _ in range(count):
            replica(batch).square().mean().backward()
            stepped.step()
            stepped.zero_grad()
            times.append(time.perf_counter())
        return [end - start for start, end in itertools.pairwise(times)]

    count = max(ALONE, round(seconds / 2 / largest(min(steps(ALONE, model, base)))))
    alone = statistics.mean(steps(count, model, base))
    trained = find(method).make(model, base)
    if window:
        steps(window[0] - 1, trained.model, trained.optimizer)
        count = window[1] - window[0] + 1
    else:
        steps(max(3, trained.period), trained.model, trained.optimizer)  # PowerSGD compresses from step 3 on
        dist.barrier()
        one = largest(sum(steps(trained.period, trained.model, trained.optimizer)))
        # A hidden round ends in the next one: of three, at least one was sent whole after the clock started.
        count = trained.period * max(3, round(seconds / one))

    dist.barrier()
    sent, began, busy = bytes_sent(), time.perf_counter(), time.process_time()
    steps(count, trained.model, trained.optimizer)
    # No wait for messages that are under way: as many were when the clock started.
    step, sent = (time.perf_counter() - began) / count, bytes_sent() - sent
    busy = (time.process_time() - busy) / count
    dist.barrier()
    if hasattr(trained.optimizer, "close"):
        trained.optimizer.close()
    numbers = {"seconds": step, "alone": alone, "processor": busy, "bytes": sent / count}
    return {name: largest(value) for name, value in numbers.items()} | {"steps": count}


def largest(value: float) -> float:
    """The largest of all ranks' values: the slowest one holds up the others."""
    tensor = torch.tensor(value, dtype=torch.float64)
    dist.all_reduce(tensor, dist.ReduceOp.MAX)
    return float(tensor)


def bytes_sent() -> int:
    """What the network interface has sent so far, with headers."""
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "lo")
    return int(Path(f"/sys/class/net/{interface}/statistics/tx_bytes").read_text())


def main(arguments: str, output: str) -> None:
    """Measure with `arguments` (JSON) and write the numbers to `output`."""
    given = json.loads(arguments)
    dist.init_process_group("gloo", timeout=timedelta(minutes=10))
    rank = dist.get_rank()
    numbers = measure(rank, **given)
    if rank == 0:
        Path(output).write_text(json.dumps(numbers), "utf-8")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
