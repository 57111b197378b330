"""Our entries in `param_groups` beside those of a base optimizer that uses the same words."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import Decentralized
from decent_opt.local_steps.state.param_groups import HYPERPARAMETERS, METHOD, OURS, PERIOD, SHOWN, WARMUP
from decent_opt.optim.multi import together
from decent_opt.testing import run_ranks


class WarmsUp(torch.optim.SGD):
    """Has a `warmup_steps` of its own: lr k / warmup_steps in step k, as Schedule-Free's optimizers do."""

    def __init__(self, params: Any, lr: float, warmup_steps: int, late: bool = False) -> None:
        super().__init__(params, lr=lr)
        if not late:
            self.defaults["warmup_steps"] = warmup_steps
        for group in self.param_groups:
            group["warmup_steps"] = warmup_steps


def train(optimizer: Decentralized, x: Tensor, steps: int) -> str:
    """What is exchanged at each of these steps: gradients "g", a round "r", nothing "."."""
    first = optimizer.decent_step + 1
    for _ in range(steps):
        x.grad = torch.ones_like(x)
        optimizer.step()
    kinds = {record.step: record.kind for record in optimizer.monitor.records}
    return "".join({"gradient": "g", "gossip": "r"}.get(kinds.get(first + i, ""), ".") for i in range(steps))


def own_warmup(rank: int, late: bool) -> tuple[str, str, dict[str, Any], int]:
    x = torch.nn.Parameter(torch.zeros(3))
    optimizer = Decentralized(WarmsUp([x], 0.1, 30, late), algorithm="pd", period=2, warmup_steps=3)
    first = train(optimizer, x, 6)
    resumed = Decentralized(WarmsUp([x], 0.1, 7, late), algorithm="pd")
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    resumed.param_groups[0]["warmup_steps"] = 9  # theirs
    resumed.param_groups[0]["period"] = 1  # ours
    then = train(resumed, x, 3)
    return first, then, resumed.plain_state_dict()["param_groups"][0], resumed.param_groups[0][WARMUP]


@pytest.mark.parametrize("late", [False, True])
def test_a_base_keeps_an_entry_that_is_called_like_an_option(late: bool) -> None:
    for first, then, plain, ours in run_ranks(own_warmup, 2, "loopback", (late,)):
        assert (first, then, ours) == ("gggr.r", "rrr", 3)
        assert plain["warmup_steps"] == 9 and set(plain) & set(OURS) == {"warmup_steps"}


def joined(rank: int) -> tuple[str, list[int], list[int]]:
    x, y = (torch.nn.Parameter(torch.zeros(3)) for _ in range(2))
    first, last = together(
        [torch.optim.SGD([x], lr=0.1), WarmsUp([y], 0.1, 30)], algorithm="pd", period=2, warmup_steps=1
    )
    last.add_param_group({"params": [torch.nn.Parameter(torch.zeros(2))]})
    first.param_groups[0]["warmup_steps"] = 2
    exchanged = train(last, y, 4)
    first.load_state_dict(copy.deepcopy(first.state_dict()))
    groups = [*first.param_groups, *last.param_groups]
    return exchanged, [group["warmup_steps"] for group in groups], [group[WARMUP] for group in groups]


def test_each_optimizer_keeps_its_own_entries() -> None:
    assert run_ranks(joined, 2, "loopback") == [("gg.r", [2, 30, 30], [2, 2, 2])] * 2


def edited(rank: int, name: str) -> tuple[str, list[Any]]:
    x = torch.nn.Parameter(torch.zeros(3))
    optimizer = Decentralized(torch.optim.SGD([x], lr=0.1), algorithm="pd", period=3, warmup_steps=1)
    exchanged = train(optimizer, x, 3)
    optimizer.param_groups[0][name] = 2
    exchanged += train(optimizer, x, 3)
    return exchanged, [optimizer.param_groups[0][entry] for entry in ("period", PERIOD)]


@pytest.mark.parametrize("name", ["period", PERIOD])
def test_an_option_is_edited_and_read_under_either_name(name: str) -> None:
    assert run_ranks(edited, 2, "loopback", (name,)) == [("g.rr.r", [2, 2])] * 2


def older(rank: int, theirs: bool) -> tuple[str, str, Any]:
    """A state as it was when ours had the options' names only."""
    x = torch.nn.Parameter(torch.zeros(3))
    bases = [WarmsUp([x], 0.1, 4) if theirs else torch.optim.SGD([x], lr=0.1) for _ in range(2)]
    optimizer = Decentralized(bases[0], algorithm="pd", period=3, warmup_steps=4)
    exchanged = train(optimizer, x, 2)
    state = copy.deepcopy(optimizer.state_dict())
    for group in state["param_groups"]:
        for option, entry in HYPERPARAMETERS.items():
            group[option] = group.pop(entry)
        del group[SHOWN], group[METHOD]
    resumed = Decentralized(bases[1], algorithm="pd")
    resumed.load_state_dict(state)
    exchanged += train(resumed, x, 5)
    resumed.param_groups[0]["warmup_steps"] = 100
    return exchanged, train(resumed, x, 2), resumed.plain_state_dict()["param_groups"][0].get("warmup_steps")


def test_state_with_option_names_resumes() -> None:
    assert run_ranks(older, 2, "loopback", (False,)) == [("gggg.r.", "gg", None)] * 2
    assert run_ranks(older, 2, "loopback", (True,)) == [("gggg.r.", ".r", 100)] * 2
