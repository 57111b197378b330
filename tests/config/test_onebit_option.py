"""`algorithm="onebit"` is the preset of `cpd` with a period of 1, and each option changes only itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from decent_opt import ConfigError, DecentConfig, Decentralized
from decent_opt.local_steps.cpd.step_size import GrowthGuard
from decent_opt.testing import run_ranks

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "adamw": torch.optim.AdamW,
    "momentum": lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9),
    "rmsprop": torch.optim.RMSprop,
}


def options_in_force(name: str, **options: Any) -> dict[str, Any]:
    base = OPTIMIZERS[name](torch.nn.Linear(4, 4).parameters())
    return Decentralized(base, config="onebit", **options).rounds.config.model_dump()


@pytest.mark.parametrize(
    "options", [{"period": 4}, {"period": 4, "parts": 2}, {"period": "auto"}, {"seed": 3}], ids=str
)
def test_other_options_change_only_themselves(options: dict[str, Any]) -> None:
    assert options_in_force("adamw", algorithm="onebit", **options) == options_in_force("adamw") | options


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_gets_the_preset_of_cpd(name: str) -> None:
    assert options_in_force(name) == options_in_force(name, algorithm="cpd", period=1) | {"algorithm": "onebit"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"bits": 2}, 'algorithm must be "allreduce" or "sparse" with bits=2'),
        ({"overlap_steps": 1}, 'algorithm must be "pd" with overlap_steps=1'),
        ({"parts": 2}, r"divides the period \(1\), got 2"),
    ],
)
def test_options_that_onebit_lacks_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        DecentConfig(algorithm="onebit", **options)


def bits_sent(rank, options):
    weight = torch.nn.Parameter(torch.ones(64, 256))
    optimizer = Decentralized(torch.optim.AdamW([weight]), config="onebit", **options)
    for _ in range(4):
        weight.grad = torch.full_like(weight, rank + 1.0)
        optimizer.step()
    return 8 * optimizer.monitor.totals["gossip"].bytes_sent / (4 * weight.numel())


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"gamma": 0.9}, "Reduce gamma (it is 0.9, try 0.3), or compress less than sign"),
        ({"algorithm": "cpd-paper", "period": 1, "gamma": 0.6}, "Reduce gamma (it is 0.6, try 0.2), or"),
    ],
    ids=str,
)
def test_the_divergence_warning_names_an_option_of_the_method(options, advice, monkeypatch, caplog):
    monkeypatch.setattr(GrowthGuard, "update", lambda *_: "it grows")
    run_ranks(bits_sent, 2, "loopback", (options,))
    assert [advice in message for message in caplog.messages if "do not track" in message] == [True, True]
