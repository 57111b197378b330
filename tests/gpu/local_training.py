"""Training runs of the local-step methods, on the CPU or the GPU."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from emulated_gpu.activation import is_active
from emulated_gpu.checks import Counts, counted
from torch import Tensor, nn

from decent_opt import Decentralized, LocalAdamW
from decent_opt.testing import seeded
from tests.gpu.backends import share_gpu

STEPS = 6
# A real GPU sums in another order, and Adam's division by small square roots turns 1e-7 into some 1e-5.
TOLERANCE = 1e-6 if is_active() else 1e-4
Hook = Callable[[int, int, Decentralized], object]  # gets the rank and the step


class Run(NamedTuple):
    """The final parameters, and for each step the number of rounds and the work of `step()`."""

    parameters: Tensor
    rounds: list[int]
    counts: list[Counts]


def train(rank: int, device: str, options: dict[str, Any]) -> Run:
    """Train a model of 2244 parameters. The options are those of `Decentralized` and `_train`, and `nccl`."""
    options = dict(options)
    uses_nccl = options.pop("nccl", options.get("message_path") == "device")
    if not uses_nccl or device == "cpu":
        return _train(rank, device, **options)
    share_gpu(rank)
    group = dist.new_group(backend="nccl")
    run = _train(rank, device, process_group=group, **options)
    dist.destroy_process_group(group)
    return run


def _train(
    rank: int,
    device: str,
    base: str = "SGD",
    dtype: torch.dtype = torch.float32,
    steps: int = STEPS,
    before_step: Hook = lambda *_: None,
    after_step: Hook = lambda *_: None,
    bucket_mb: float = 3e-3,
    **options: Any,
) -> Run:
    with seeded(0):
        model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32), nn.Linear(32, 4))
    if options.get("buffers") == "average":
        model.register_buffer("table", torch.ones(50))
        model.register_buffer("mean", torch.zeros(7))
    model.to(device, dtype)
    optimizer = _optimizer(base, device, model=model, bucket_mb=bucket_mb, **options)
    # All batches are uploaded first, because a blocking copy could hide a race.
    batches = [_random(rank, step, 7, 32).to(device, dtype) for step in range(steps)]
    rounds = []
    work = []
    for step, batch in enumerate(batches):
        optimizer.zero_grad()
        if hasattr(model, "mean"):
            model.mean.add_(rank)
        model(batch).square().mean().backward()
        before_step(rank, step, optimizer)
        before = optimizer.decent_round
        with counted() as counts:
            optimizer.step()
        rounds.append(optimizer.decent_round - before)
        work.append(counts)
        after_step(rank, step, optimizer)
    optimizer.close()
    return Run(nn.utils.parameters_to_vector(model.parameters()).detach().cpu(), rounds, work)


def _optimizer(base: str, device: str, model: nn.Module, **options: Any) -> Decentralized:
    parameters = model.parameters()
    if base == "LocalAdamW":
        return LocalAdamW(parameters, lr=0.01, model=model, **options)
    if base == "SGD":
        return Decentralized(torch.optim.SGD(parameters, lr=0.1, momentum=0.9), model=model, **options)
    flags: dict[str, Any] = {"lr": 0.01, "fused": base == "fused AdamW" or None}
    if base == "capturable AdamW" and device == "cuda":
        flags = {"lr": torch.tensor(0.01, device=device), "capturable": True}
    return Decentralized(torch.optim.AdamW(parameters, **flags), model=model, **options)


def let_device_finish(*_: object) -> None:
    """Stand in for the time that a step takes, after which the last round's copies are complete."""
    torch.cuda.synchronize()


def poison_rank_1(rank: int, step: int, optimizer: Decentralized) -> None:
    if (rank, step) == (1, 3):
        optimizer.param_groups[0]["params"][0].grad[0, 0] = math.nan


def _random(rank: int, step: int, *shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(10 * step + rank))
