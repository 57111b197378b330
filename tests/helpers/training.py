"""A tiny model, its training loop on data that differs between ranks, and ways to interrupt that loop."""

from __future__ import annotations

import copy
import io
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.testing import seeded

INTERRUPTIONS = ["copied", "loaded", "saved by rank 0 alone", "evaluated"]


def model_of(seed: int = 0, dtype: torch.dtype = torch.float32) -> nn.Module:
    with seeded(seed):
        return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 2)).to(dtype)


def flat(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def backward(model: nn.Module, seed: int) -> Tensor:
    batch = torch.randn(7, 6, generator=torch.Generator().manual_seed(seed))
    loss = model(batch.to(next(model.parameters()).dtype)).square().mean()
    loss.backward()
    return loss


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, steps: range) -> Tensor:
    for step in steps:
        optimizer.zero_grad()
        backward(model, 100 * rank + step)
        optimizer.step()
    return flat(model)


def resumes_exactly(rank: int, cls: Callable[..., Decentralized], options: dict[str, Any], cut: int, how: str) -> bool:
    """Return whether a run that is interrupted after `cut` steps ends with the weights of an uninterrupted one."""
    reference = model_of()
    undisturbed = cls(reference.parameters(), **options)
    expected = train(reference, undisturbed, rank, range(20))
    undisturbed.close()  # This receives the messages that are still in flight.
    model = model_of()
    optimizer = cls(model.parameters(), **options)
    train(model, optimizer, rank, range(cut))
    if how == "copied":
        model, optimizer = copy.deepcopy((model, optimizer))
    elif how == "loaded":
        file = io.BytesIO()
        torch.save((model.state_dict(), optimizer.state_dict()), file)
        file.seek(0)
        saved = torch.load(file, weights_only=True)
        model = model_of()
        optimizer = cls(model.parameters(), sync_init=False, **options)
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
    elif how == "saved by rank 0 alone" and rank == 0:
        optimizer.state_dict()
    elif how == "evaluated":
        with optimizer.averaged():
            pass
    return torch.equal(train(model, optimizer, rank, range(cut, 20)), expected)


def wait_for(path: Path) -> None:
    """Wait until another rank has created a file."""
    deadline = time.monotonic() + 60
    while not path.exists():
        assert time.monotonic() < deadline, f"{path.name} never came"
        time.sleep(0.005)
