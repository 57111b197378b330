"""Local steps warn about adapters that train both factors, and freezing leaves the factor that starts at zero."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.state.lora import freeze_random_factors, warn_if_both_factors_train
from decent_opt.testing import run_ranks


def adapter(*names: str) -> nn.Module:
    return nn.ModuleDict({name: nn.Linear(4, 4, bias=False) for name in names})


@pytest.mark.parametrize(
    ("random", "zero"),
    [("lora_A", "lora_B"), ("lora_embedding_B", "lora_embedding_A"), ("lora_a", "lora_b"), ("lora_down", "lora_up")],
)
def test_freezing_ends_the_warning(random: str, zero: str, caplog: pytest.LogCaptureFixture) -> None:
    model = adapter(random, zero)
    warn_if_both_factors_train(model.named_parameters())
    freeze_random_factors(model.named_parameters())
    warn_if_both_factors_train(model.named_parameters())
    assert caplog.text.count(f"on the {random} parameters") == 1
    assert [name for name, p in model.named_parameters() if p.requires_grad] == [f"{zero}.weight"]


def test_the_only_trained_factor_is_not_frozen() -> None:
    model = adapter("lora_A", "lora_B")
    model.lora_B.requires_grad_(False)
    freeze_random_factors(model.named_parameters())
    assert model.lora_A.weight.requires_grad


@pytest.mark.parametrize(
    ("algorithm", "workers", "warnings"),
    [("pd", 2, 1), ("cpd", 2, 1), ("onebit", 2, 1), ("allreduce", 2, 0), ("pd", 1, 0)],
)
def test_only_local_steps_warn(algorithm: str, workers: int, warnings: int, caplog: pytest.LogCaptureFixture) -> None:
    def wrap(rank: int) -> None:
        model = adapter("lora_A", "lora_B")
        Decentralized(torch.optim.AdamW(model.parameters()), model=model, algorithm=algorithm).close()

    run_ranks(wrap, workers, backend="loopback")
    assert caplog.text.count("LoRA adapter") == warnings
