"""A run keeps the preset that it started with."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.local_steps.state.param_groups import METHOD
from decent_opt.testing import run_ranks
from tests.helpers.training import model_of, train

ONEBIT = {"algorithm": "onebit"}
PD = {"algorithm": "pd", "period": 8, "topology": "ring"}


def wrapped(options: dict[str, Any]) -> tuple[nn.Module, Decentralized]:
    model = model_of()
    return model, Decentralized(torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), model=model, **options)


def goes_on(rank: int, saved_with: dict[str, Any], age: str, then: dict[str, Any]) -> tuple[Tensor, Tensor, Any]:
    """Ten steps, saved; ten more, and the same ten from what was saved under other options."""
    model, optimizer = wrapped(saved_with)
    train(model, optimizer, rank, range(10))
    state, values = copy.deepcopy(optimizer.state_dict()), copy.deepcopy(model.state_dict())
    if age == "old":
        for group in state["param_groups"]:
            del group[METHOD]
    first = train(model, optimizer, rank, range(10, 20))
    again, resumed = wrapped(then)
    train(again, resumed, rank, range(3))  # messages are on their way when the state is loaded
    resumed.load_state_dict(state)
    again.load_state_dict(values)
    return first, train(again, resumed, rank, range(10, 20)), resumed.param_groups[0]["period"]


@pytest.mark.parametrize(
    ("saved_with", "age"), [pytest.param(ONEBIT, "new", marks=pytest.mark.long), (PD, "new"), (PD, "old")]
)
def test_resume_keeps_saved_preset(saved_with: dict[str, Any], age: str) -> None:
    for first, again, _ in run_ranks(goes_on, 3, "loopback", (saved_with, age, {})):
        assert torch.equal(first, again)


def test_explicit_options_override_saved_preset() -> None:
    assert {period for _, _, period in run_ranks(goes_on, 3, "loopback", (ONEBIT, "new", {"period": 4}))} == {4}
