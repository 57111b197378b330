"""The preset of `algorithm="onebit"` depends on the optimizer, and each option changes only itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from decent_opt import ConfigError, DecentConfig, Decentralized
from decent_opt.testing import run_ranks
from decent_opt.theory.step_size import GrowthGuard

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


@pytest.mark.parametrize("name", ["adamw", "momentum", "rmsprop"])
@pytest.mark.parametrize(
    ("options", "compressor"),
    [
        ({"owner_momentum": 0.6}, "sign:chunk=256,gain=1.2"),
        ({"owner_momentum": 0.61, "period": 6, "parts": 6}, "sign:chunk=256,gain=1.2"),
        ({"owner_momentum": 0.6, "period": "auto", "compressor": "sign"}, "sign:chunk=256,gain=1.2"),
        ({"owner_momentum": 0.6, "outer_rate": 1.3, "period": 16, "parts": 16}, "sign:chunk=256"),
        ({"compressor": "argmax", "outer_rate": 1.75, "period": 8, "parts": 8}, "argmax"),
    ],
    ids=str,
)
def test_an_outer_step_selects_the_sync_with_local_moments(name: str, options: dict[str, Any], compressor: str) -> None:
    long_form = {"algorithm": "cpd-paper", "topology": "common", "period": 1, **options, "compressor": compressor}
    assert options_in_force(name, **options) == options_in_force(name, **long_form) | {"algorithm": "onebit"}


def test_a_neutral_outer_step_keeps_the_default() -> None:
    assert options_in_force("adamw", algorithm="onebit", owner_momentum=0, outer_rate=1) == options_in_force("adamw")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"bits": 2}, 'algorithm must be "allreduce" or "sparse" with bits=2'),
        ({"sync_init": False}, "sync_init must be True"),
        ({"overlap_steps": 1}, 'algorithm must be "pd" with overlap_steps=1'),
        ({"parts": 2}, r"divides the period \(1\), got 2"),
        ({"owner_momentum": 0.6, "momentum_pull": 0.4}, "momentum_pull must be 0 with owner_momentum"),
        ({"owner_momentum": 0.6, "topology": "ring"}, 'Set algorithm="onebit" and no topology'),
    ],
)
def test_options_that_onebit_lacks_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        DecentConfig(algorithm="onebit", **options)


@pytest.mark.parametrize("name", ["adamw", "momentum", "rmsprop"])
def test_the_default_compressor_alone_changes_nothing(name):
    assert options_in_force(name, compressor="sign") == options_in_force(name)
    assert options_in_force(name, compressor="sign", period=4) == options_in_force(name) | {"period": 4}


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
        ({}, "Reduce momentum_pull (it is 0.4, try 0), or compress less than sign"),
        ({"momentum_pull": 0.0}, "it grows. Compress less than sign"),
        ({"algorithm": "onebit", "owner_momentum": 0.6}, "Reduce owner_momentum (it is 0.6, try 0.3), or"),
        ({"algorithm": "cpd-paper", "period": 1, "gamma": 0.6}, "Reduce gamma (it is 0.6, try 0.2), or"),
    ],
    ids=str,
)
def test_the_divergence_warning_names_an_option_of_the_method(options, advice, monkeypatch, caplog):
    monkeypatch.setattr(GrowthGuard, "update", lambda *_: "it grows")
    run_ranks(bits_sent, 2, "loopback", (options,))
    assert [advice in message for message in caplog.messages if "do not track" in message] == [True, True]
