"""A run resumes with a parameter that has never had a gradient, and so has no state in the base optimizer."""

from __future__ import annotations

import copy
import pickle
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.integrations.ddp import GossipState
from decent_opt.testing import run_ranks, seeded


def make(kind: Any, how: str, options: dict[str, Any]) -> tuple[nn.Module, Any]:
    with seeded(0):
        model = nn.Linear(4, 3)
    model.spare = nn.Parameter(torch.ones(3))
    base = kind(model.parameters(), lr=0.01)
    if how == "hook":
        return model, GossipState(base, **{"algorithm": "onebit", **options}).optimizer
    return model, Decentralized(base, model=model, **{"algorithm": "onebit", **options})


def train(rank: int, model: nn.Module, optimizer: Any, steps: range) -> Tensor:
    for step in steps:
        optimizer.zero_grad()
        model(torch.randn(2, 4, generator=torch.Generator().manual_seed(100 * rank + step))).square().sum().backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def goes_on(rank: int, kind: Any, how: str, options: dict[str, Any]) -> tuple[Tensor, Tensor]:
    model, optimizer = make(kind, how, options)
    train(rank, model, optimizer, range(4))
    if how == "pickle":
        other, resumed = pickle.loads(pickle.dumps((model, optimizer)))
    else:
        other, resumed = make(kind, how, options)
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        other.load_state_dict(model.state_dict())
    assert resumed.state[other.spare].keys() == optimizer.state[model.spare].keys() != set()
    wanted = train(rank, model, optimizer, range(4, 8))
    optimizer.state_dict()  # waits for the messages in flight
    return train(rank, other, resumed, range(4, 8)), wanted


@pytest.mark.parametrize("how", ["load", "hook", "pickle"])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (torch.optim.AdamW, {}),
        (torch.optim.RMSprop, {"algorithm": "pd", "period": 2, "overlap_steps": 2}),
        (torch.optim.SGD, {}),
    ],
    ids=["AdamW", "RMSprop", "SGD"],
)
def test_resume_bit_exact(kind: Any, options: dict[str, Any], how: str) -> None:
    for found, wanted in run_ranks(goes_on, 2, "loopback", (kind, how, options), timeout=60):
        assert torch.equal(found, wanted)
