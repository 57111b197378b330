"""Freezing an adapter leaves the factor that starts at zero."""

from __future__ import annotations

import pytest
from torch import nn

from decent_opt.recipes.api import freeze_random_factors


def adapter(*names: str) -> nn.Module:
    return nn.ModuleDict({name: nn.Linear(4, 4, bias=False) for name in names})


@pytest.mark.parametrize(
    ("random", "zero"),
    [("lora_A", "lora_B"), ("lora_embedding_B", "lora_embedding_A"), ("lora_a", "lora_b"), ("lora_down", "lora_up")],
)
def test_the_random_factor_is_frozen(random: str, zero: str) -> None:
    model = adapter(random, zero)
    freeze_random_factors(model.named_parameters())
    assert [name for name, p in model.named_parameters() if p.requires_grad] == [f"{zero}.weight"]


def test_the_only_trained_factor_is_not_frozen() -> None:
    model = adapter("lora_A", "lora_B")
    model.lora_B.requires_grad_(False)
    freeze_random_factors(model.named_parameters())
    assert model.lora_A.weight.requires_grad
