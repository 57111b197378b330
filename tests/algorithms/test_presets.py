"""A run without communication options uses the default preset, and keeps the preset that it started with."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import PDSGDM, Decentralized, LocalAdamW
from decent_opt.config.presets import ONEBIT_ADAM, ONEBIT_GOSSIP, ONEBIT_SGD
from decent_opt.optim import WEIGHT_LIKE_STATE
from decent_opt.state.param_groups import PRESET
from decent_opt.testing import run_ranks
from tests.helpers.training import model_of, train

OLD = {"period": 8, "topology": "ring"}


def wrapped(options: dict[str, Any]) -> tuple[nn.Module, Decentralized]:
    model = model_of()
    return model, Decentralized(torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), model=model, **options)


def in_force(rank: int, options: dict[str, Any]) -> dict[str, Any]:
    _, optimizer = wrapped(options)
    return {name: getattr(optimizer.rounds.config, name) for name in ONEBIT_GOSSIP}


@pytest.mark.parametrize("options", [{}, {"warmup_steps": 3, "timeout": 20.0, "buffers": "local"}])
@pytest.mark.parametrize(
    ("kind", "momentum", "rule"),
    [("SGD", 0.9, ONEBIT_SGD), ("SGD", 0, ONEBIT_GOSSIP), ("RMSprop", 0.9, ONEBIT_GOSSIP)],
)
def test_default_preset_without_gossip_options(options, kind, momentum, rule) -> None:
    def taken(rank: int) -> dict[str, Any]:
        base = getattr(torch.optim, kind)(model_of().parameters(), lr=0.05, momentum=momentum)
        config = Decentralized(base, **options).rounds.config
        return {name: getattr(config, name) for name in rule}

    assert run_ranks(taken, 2, "loopback") == [rule] * 2


@pytest.mark.parametrize("options", [{"period": 8}, {"topology": "ring"}, {"algorithm": "pd"}, {"sync_init": False}])
def test_gossip_option_selects_field_defaults(options: dict[str, Any]) -> None:
    old = {"algorithm": "pd", "compressor": "sign", "gamma": None, **OLD}
    assert run_ranks(in_force, 2, "loopback", (options,)) == [old] * 2


def test_sgd_uses_gossip_with_device_messages() -> None:
    assert run_ranks(in_force, 2, "loopback", ({"message_path": "device"},)) == [ONEBIT_GOSSIP] * 2


def corrections(rank: int) -> list[bool]:
    def corrects(kind: type[torch.optim.Optimizer], **options: Any) -> bool:
        config = Decentralized(kind(model_of().parameters(), lr=0.1), **options).rounds.config
        with_adam = all(getattr(config, name) == value for name, value in ONEBIT_ADAM.items())
        assert with_adam == config.averaged_moment
        return with_adam

    adam, sgd = torch.optim.AdamW, torch.optim.SGD
    warm = [corrects(adam, warmup_steps=3), corrects(adam, warmup_steps=3, message_path="device")]
    return [corrects(adam), *warm, corrects(adam, period=8), corrects(sgd)]


def test_adam_preset() -> None:
    assert run_ranks(corrections, 2, "loopback") == [[True, True, False, False, False]] * 2


def algorithms(rank: int) -> list[str]:
    class Schedule(torch.optim.SGD):
        """Its state holds a place."""

    WEIGHT_LIKE_STATE["Schedule"] = ("z",)
    made = [PDSGDM(model_of().parameters()), LocalAdamW(model_of().parameters(), warmup_steps=2)]
    made.append(LocalAdamW(model_of().parameters(), warmup_steps=2, outer_momentum=0.0))
    made.append(Decentralized(Schedule(model_of().parameters(), lr=0.1), algorithm="onebit"))
    return [optimizer.rounds.config.algorithm for optimizer in made]


def test_unsupported_optimizers_keep_their_defaults() -> None:
    assert run_ranks(algorithms, 2, "loopback") == [["pd"] * 4] * 2


def goes_on(rank: int, saved_with: dict[str, Any], age: str, then: dict[str, Any]) -> tuple[Tensor, Tensor, Any]:
    """Ten steps, saved; ten more, and the same ten from what was saved under other options."""
    model, optimizer = wrapped(saved_with)
    train(model, optimizer, rank, range(10))
    state, values = copy.deepcopy(optimizer.state_dict()), copy.deepcopy(model.state_dict())
    if age == "old":
        for group in state["param_groups"]:
            del group[PRESET]
    first = train(model, optimizer, rank, range(10, 20))
    again, resumed = wrapped(then)
    train(again, resumed, rank, range(3))  # messages are on their way when the state is loaded
    resumed.load_state_dict(state)
    again.load_state_dict(values)
    return first, train(again, resumed, rank, range(10, 20)), resumed.param_groups[0]["period"]


@pytest.mark.parametrize(
    ("saved_with", "age"), [pytest.param({}, "new", marks=pytest.mark.long), (OLD, "new"), (OLD, "old")]
)
def test_resume_keeps_saved_preset(saved_with: dict[str, Any], age: str) -> None:
    for first, again, _ in run_ranks(goes_on, 3, "loopback", (saved_with, age, {})):
        assert torch.equal(first, again)


def test_explicit_options_override_saved_preset() -> None:
    assert {period for _, _, period in run_ranks(goes_on, 3, "loopback", ({}, "new", {"period": 4}))} == {4}
