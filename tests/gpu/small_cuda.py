"""A small model for tests on a GPU, and a guard against host synchronization."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from decent_opt.testing import seeded


def net(device: str) -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 2)).to(device)


def batch(rank: int, step: int, device: str) -> Tensor:
    return torch.randn(7, 64, generator=torch.Generator().manual_seed(10 * step + rank)).to(device)


@contextmanager
def no_waits() -> Iterator[None]:
    torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode("default")
