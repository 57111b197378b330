"""A small model for tests of the all-reduce, and a check that its replicas are identical."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def make_model(seed: int) -> nn.Sequential:
    model = nn.Sequential(nn.Linear(24, 32), nn.Tanh(), nn.Linear(32, 4))
    generator = torch.Generator().manual_seed(seed)  # threads share the global generator
    for p in model.parameters():
        nn.init.normal_(p, std=0.2, generator=generator)
    return model


def loss_of(model: nn.Module, rank: int, step: int) -> Tensor:
    x = torch.randn(16, 24, generator=torch.Generator().manual_seed(100 * step + rank))
    return (model(x) - x[:, :4]).square().mean()


def flat(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def assert_identical(tensors: Any) -> None:
    first, *others = tensors
    assert first.isfinite().all()
    assert all(torch.equal(first, other) for other in others)
