"""Train a small model and save its checkpoint."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from decent_opt import Decentralized, checkpoint
from decent_opt.testing import seeded
from tests.helpers.training import flat

ADAMW, CPD = {"lr": 0.01}, {"algorithm": "cpd-paper", "period": 2, "compressor": "sign"}


def made(**options: Any) -> tuple[nn.Module, Decentralized]:
    with seeded(0):
        model = nn.Sequential(nn.Linear(64, 300), nn.Tanh(), nn.Linear(300, 64))
    return model, Decentralized(torch.optim.AdamW(model.parameters(), **ADAMW), model=model, **(CPD | options))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, *steps: int) -> None:
    for step in range(*steps):
        data = torch.randn(8, 64, generator=torch.Generator().manual_seed(100 * step + rank))
        optimizer.zero_grad()
        model(data).square().mean().backward()
        optimizer.step()


def moments(optimizer: torch.optim.Optimizer) -> Tensor:
    return torch.cat([entries["exp_avg"].flatten() for entries in optimizer.state.values()]).clone()


def saved(rank: int, folders: list[str], exact: bool) -> tuple[Tensor, Tensor, Tensor]:
    """Save a checkpoint, check that the worker's parameters are unchanged, and return them, its moments and step."""
    model, optimizer = made()
    train(model, optimizer, rank, 5)
    before = flat(model)
    checkpoint.save(folders[rank], model=model, optimizer=optimizer, extra={"of": rank}, exact=exact)
    assert torch.equal(flat(model), before)
    return before, moments(optimizer), torch.tensor(optimizer.decent_step)
