"""Several optimizers of one model: each steps its own parameters, and one round mixes all."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import ConfigError, Decentralized
from decent_opt.integrations.ddp import decentralize
from decent_opt.testing import run_ranks, seeded
from tests.helpers.training import flat


def model_of() -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def split(model: nn.Module) -> tuple[list[nn.Parameter], list[nn.Parameter]]:
    return [p for p in model.parameters() if p.ndim == 2], [p for p in model.parameters() if p.ndim != 2]


def gradients(model: nn.Module, rank: int, step: int) -> None:
    batch = torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * rank + step))
    model.zero_grad()
    (model(batch) - rank).square().mean().backward()


def in_two_and_in_one(rank: int, options: dict[str, Any]) -> tuple[Tensor, Tensor, list[int]]:
    """The same SGD once for all parameters, and once as two optimizers that share them."""
    results = []
    for parts in (False, True):
        model = model_of()
        groups = split(model) if parts else (list(model.parameters()),)
        bases = [torch.optim.SGD(group, lr=0.1, momentum=0.9) for group in groups]
        optimizers = decentralize(model, bases, period=3, topology="ring", **{"algorithm": "pd", **options})
        for step in range(10):
            gradients(model, rank, step)
            for optimizer in optimizers:
                optimizer.step()
        optimizers[0].consensus_()
        results.append(flat(model))
    return results[0], results[1], [optimizer.decent_step for optimizer in optimizers]


@pytest.mark.parametrize(
    "options", [{}, {"algorithm": "cpd-paper"}, {"overlap_steps": 2}, {"warmup_steps": 4, "outer_momentum": 0.3}]
)
def test_two_optimizers_match_one(options: dict[str, Any]) -> None:
    for one, two, steps in run_ranks(in_two_and_in_one, 3, "loopback", (options,)):
        torch.testing.assert_close(one, two)
        assert steps == [10, 10]


def stopped_and_resumed(rank: int) -> tuple[Tensor, Tensor]:
    results = []
    saved: list[Any] = []
    for resumes in (False, True):
        model = model_of()
        matrices, rest = split(model)
        muon, adamw = decentralize(
            model,
            [torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(rest, lr=0.05)],
            period=3,
            algorithm="cpd-paper",
        )
        if resumes:
            model.load_state_dict(saved[0])
            adamw.load_state_dict(saved[2])  # in whatever order
            muon.load_state_dict(saved[1])
        for step in range(5 if resumes else 0, 10):
            if step == 5 and not resumes:
                saved = copy.deepcopy([model.state_dict(), muon.state_dict(), adamw.state_dict()])
            gradients(model, rank, step)
            muon.step()
            adamw.step()
        results.append(flat(model))
    return results[0], results[1]


def test_resume_bit_exact() -> None:
    for through, resumed in run_ranks(stopped_and_resumed, 2, "loopback"):
        assert torch.equal(through, resumed)


def test_incompatible_optimizers_raise() -> None:
    model = model_of()
    matrices, rest = split(model)
    with pytest.raises(ConfigError, match="an empty list"):
        decentralize(model, [])
    wrapped = Decentralized(torch.optim.SGD(matrices, lr=0.1), algorithm="onebit")
    with pytest.raises(ConfigError, match="in a list must be a plain torch optimizer, got Decentralized"):
        decentralize(model, [wrapped, torch.optim.SGD(rest, lr=0.1)])


def test_copy_reports_missing_rounds() -> None:
    model = model_of()
    for optimizer in decentralize(model, [torch.optim.SGD(group, lr=0.1) for group in split(model)]):
        with pytest.raises(ConfigError, match="Wrap the copies of all of them"):
            copy.deepcopy(optimizer).step()


def uneven(rank: int, which: int) -> tuple[int, Tensor]:
    """Worker 1 has fewer batches; the warm-up is longer than its data."""
    model = model_of()
    groups = split(model)
    optimizers = decentralize(
        model, [torch.optim.SGD(g, lr=0.1) for g in groups], algorithm="pd", period=2, warmup_steps=4
    )
    with optimizers[which].join():
        for step in range(6 - 4 * rank):
            gradients(model, rank, step)
            for optimizer in optimizers:
                optimizer.step()
    optimizers[0].consensus_()
    return optimizers[0].decent_step, flat(model)


@pytest.mark.parametrize("which", [0, 1])
def test_optimizers_join_together(which: int) -> None:
    (steps, first), (others, second) = run_ranks(uneven, 2, "loopback", (which,), timeout=30)
    assert steps == others >= 6
    assert torch.equal(first, second)
