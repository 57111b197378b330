"""`algorithm="onebit"` names the default method, and an algorithm's name is a configuration by itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from decent_opt import ConfigError, DecentConfig, Decentralized

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "adamw": torch.optim.AdamW,
    "momentum": lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9),
    "rmsprop": torch.optim.RMSprop,
    "asgd": torch.optim.ASGD,
}


def options_in_force(name: str, **options: Any) -> dict[str, Any]:
    base = OPTIMIZERS[name](torch.nn.Linear(4, 4).parameters())
    return Decentralized(base, **options).rounds.config.model_dump()


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_onebit_is_the_default_of_each_optimizer(name: str) -> None:
    assert options_in_force(name, config="onebit") == options_in_force(name)


@pytest.mark.parametrize(
    "options", [{"period": 4}, {"period": 4, "parts": 2}, {"period": "auto"}, {"seed": 3}], ids=str
)
def test_other_options_change_only_themselves(options: dict[str, Any]) -> None:
    assert options_in_force("adamw", algorithm="onebit", **options) == options_in_force("adamw") | options


@pytest.mark.parametrize("name", ["allreduce", "onebit", "pd", "cpd"])
def test_a_name_is_a_configuration(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert DecentConfig.load(name).to_dict() == {"algorithm": name}
    monkeypatch.setenv("DECENT_OPT_CONFIG", name)
    assert DecentConfig.load().algorithm == name


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"bits": 2}, 'algorithm must be "allreduce" when bits is set'),
        ({"sync_init": False}, "sync_init must be True"),
        ({"overlap_steps": 1}, "overlap_steps: allowed is 0"),
        ({"parts": 2}, "divides the period, 1, got 2"),
    ],
)
def test_options_that_onebit_lacks_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        DecentConfig(algorithm="onebit", **options)
