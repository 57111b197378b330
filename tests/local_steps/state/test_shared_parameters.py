"""A parameter that is in several optimizers is mixed by one of them."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.testing import run_ranks

GOSSIP: dict[str, Any] = {"algorithm": "pd", "period": 1, "topology": "complete"}


def taking_turns(rank: int, turns: str, own_size: int, options: dict[str, Any]) -> tuple[str, float, float]:
    """Optimizers a and b share x. Returns who mixed x, in capitals, in the round of each step, and x at the end."""
    x, *own = (nn.Parameter(torch.ones(size)) for size in (64, own_size, own_size))
    mixed: list[str] = []
    optimizers = {
        name: Decentralized(torch.optim.SGD([x, mine] if own_size else [x], lr=0.1), **options)
        for name, mine in zip("ab", own, strict=True)
    }
    for name, optimizer in optimizers.items():
        optimizer.monitor.sinks.append(
            lambda record, name=name: mixed.append(name.upper() if record.allreduce_bytes > 200 else name)
        )
    for turn in turns:
        optimizers[turn].zero_grad()
        x.grad = x.detach() - 4.0 * rank
        optimizers[turn].step()
    with optimizers["a"].averaged():
        average = float(x[0].detach())
    with optimizers["b"].averaged():
        return "".join(mixed), average, float(x[0].detach())


@pytest.mark.parametrize(
    ("turns", "mixed"),
    [
        ("abababab", "aBaBaBaB"),
        ("aabaabaab", "aAbAAbAAb"),  # a is stepped more often
        ("bbbb", "BBBB"),
        ("bbaaaa", "BBaAAA"),  # b is not used any more
    ],
)
def test_shared_parameter_is_mixed_by_one_optimizer(turns: str, mixed: str) -> None:
    for found, average, same in run_ranks(taking_turns, 2, "loopback", (turns, 4, GOSSIP)):
        assert found == mixed
        assert average == same == pytest.approx(2.0, abs=1.0)


@pytest.mark.parametrize(
    "options",
    [
        GOSSIP,
        pytest.param({"algorithm": "onebit"}, marks=pytest.mark.long),
        {"algorithm": "pd", "period": 1, "overlap_steps": 1},
        {"algorithm": "cpd-paper", "period": 2},
    ],
)
@pytest.mark.parametrize("own_size", [0, 4])
@pytest.mark.parametrize("turns", ["ab" * 20, "bbbaaa" * 6])
def test_workers_stay_together(turns: str, own_size: int, options: dict[str, Any]) -> None:
    (_, first, _), (_, second, _) = run_ranks(taking_turns, 2, "loopback", (turns, own_size, options), timeout=30)
    assert first == second == pytest.approx(2.0, abs=0.3)
