"""A script's own keys in `param_groups` stay its own, also if an option has their name."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn

from decent_opt import Decentralized, decentralize
from decent_opt.communication import connect
from decent_opt.local_steps.state.param_groups import HYPERPARAMETERS
from decent_opt.testing import run_ranks

OWN = {"warmup_steps": (400, 5), "period": (1000, 50), "global_every": (1, 3), "outer_momentum": (0.9, 0.5)}


def wrapped(*groups: dict[str, Any], **options: Any) -> Decentralized:
    model = nn.ParameterList(torch.ones(3) for _ in groups)
    base = torch.optim.AdamW([{"params": [p], **group} for p, group in zip(model, groups, strict=True)])
    return decentralize(model, base, transport=connect(), **{"algorithm": "pd", "period": 2} | options)


def train(rank: int, optimizer: Decentralized) -> list[tuple[int, str]]:
    """Take four steps, and return all exchanges so far."""
    for _ in range(4):
        for group in optimizer.param_groups:
            group["params"][0].grad = torch.full_like(group["params"][0], rank - 0.5)
        optimizer.step()
    return [(record.step, record.kind) for record in optimizer.monitor.records]


def with_own_key(rank: int, name: str, arrival: str) -> None:
    first, second = ({name: value} for value in OWN[name])
    optimizer = wrapped(first, second) if arrival != "added" else wrapped({})
    if arrival == "added":
        optimizer.add_param_group({"params": [nn.Parameter(torch.ones(3))], **second})
    elif arrival == "loaded":
        plain = copy.deepcopy(optimizer.plain_state_dict())
        optimizer = wrapped({}, {})
        optimizer.load_state_dict(plain)
    assert train(rank, optimizer) == [(2, "gossip"), (4, "gossip")]

    optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    expected = OWN[name][arrival == "added" :]
    for groups in (optimizer.param_groups, optimizer.plain_state_dict()["param_groups"]):
        assert tuple(group[name] for group in groups[-len(expected) :]) == expected
    assert {group[HYPERPARAMETERS[name]] for group in optimizer.param_groups} == {
        getattr(optimizer.rounds.config, name)
    }


@pytest.mark.parametrize("arrival", ["constructed", "added", "loaded"])
@pytest.mark.parametrize("name", OWN)
def test_a_scripts_key_does_not_become_an_option(name: str, arrival: str) -> None:
    run_ranks(with_own_key, 2, "loopback", (name, arrival))


def edited(rank: int, own: str, key: str) -> list[tuple[int, str]]:
    optimizer = wrapped({own: 1000})
    optimizer.param_groups[0][key] = 3
    return train(rank, optimizer)


@pytest.mark.parametrize(
    ("own", "key", "steps"),
    [("warmup_steps", "period", [3]), ("period", "decent_period", [3]), ("period", "period", [2, 4])],
)
def test_the_period_is_edited_under_a_name_that_is_not_the_scripts(own: str, key: str, steps: list[int]) -> None:
    assert run_ranks(edited, 2, "loopback", (own, key)) == [[(step, "gossip") for step in steps]] * 2
