"""A small model for DDP on real ranks, with gradients that differ between them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

from decent_opt.testing import seeded
from tests.helpers.training import flat

BUCKET = 4096 / 2**20  # MB: three buckets for the model below


class Net(nn.Module):
    """The middle matrix is large enough to be compressed by rows; `skip` leaves it unused."""

    def __init__(self, skip: bool = False) -> None:
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(6, 64), nn.Linear(64, 64), nn.Linear(64, 2)
        self.skip = skip

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x).tanh()
        return self.last(x if self.skip else x + self.middle(x).tanh())


def net(**options: Any) -> Net:
    with seeded(0):
        return Net(**options)


def batch(rank: int, step: int) -> Tensor:
    return torch.randn(5, 6, generator=torch.Generator().manual_seed(100 * rank + step))


def train(ddp: nn.Module, optimizer: torch.optim.Optimizer, rank: int, steps: range, scale: float = 1.0) -> None:
    for step in steps:
        optimizer.zero_grad()
        (scale * ddp(batch(rank, step)).square().mean()).backward()
        optimizer.step()


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def distance_after_training(plain: Any, ours: Any, rank: int, micro_batches: int) -> float:
    """Train two DDP models alike, and return the relative distance between their weights."""
    for ddp in (plain, ours):
        optimizer = torch.optim.AdamW(ddp.parameters(), lr=0.01)
        for step in range(6):
            optimizer.zero_grad()
            for micro in range(micro_batches):
                with ddp.no_sync() if micro < micro_batches - 1 else nullcontext():
                    ddp(batch(rank, 3 * step + micro)).square().mean().backward()
            optimizer.step()
    return float((flat(ours) - flat(plain)).norm() / flat(plain).norm())


def resumes_exactly(rank: int, folder: str, wrap: Callable[..., Any], options: Any, memories: list[str]) -> bool:
    """Return whether a run that is saved and loaded ends with an uninterrupted one's weights and hook state."""
    straight, straight_state = wrap(net(), options)
    train(straight, sgd(straight), rank, range(10))
    first, state = wrap(net(), options)
    optimizer = sgd(first)
    train(first, optimizer, rank, range(5))
    file = Path(folder) / f"rank{rank}.pt"
    torch.save([first.module.state_dict(), optimizer.state_dict(), state.state_dict()], file)
    second, state = wrap(Net(), options)  # Its first buckets differ from those of the uninterrupted run.
    optimizer = sgd(second)
    for owner, saved in zip((second.module, optimizer, state), torch.load(file, weights_only=True), strict=True):
        owner.load_state_dict(saved)
    train(second, optimizer, rank, range(5, 10))
    before, after = straight_state.state_dict(), state.state_dict()
    same = all(torch.equal(value, after[kind][name]) for kind in memories for name, value in before[kind].items())
    return same and before["step"] == after["step"] == 10 and torch.equal(flat(straight), flat(second))


@contextmanager
def logged() -> Iterator[list[str]]:
    """Collect the messages that the package logs in this rank."""
    texts: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: texts.append(record.getMessage())
    with mock.patch.object(logging.getLogger("decent_opt"), "handlers", [handler]):
        yield texts


class WithLoss(nn.Module):
    """Returns its loss, as models of transformers do."""

    def __init__(self) -> None:
        super().__init__()
        self.net = net()

    def forward(self, x: Tensor) -> SimpleNamespace:
        return SimpleNamespace(loss=self.net(x).square().mean())
