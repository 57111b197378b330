"""A worker's second moment is corrected to that of the mean gradient."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import Decentralized, LocalAdamW
from decent_opt.errors import ConfigError
from decent_opt.integrations.ddp import GossipState
from decent_opt.local_steps.adam.local_correction import correct_second_moment_
from decent_opt.testing import RankPool, run_ranks

BETA1, BETA2 = 0.8, 0.95
BY_HAND: dict[str, Any] = {"algorithm": "pd", "period": 100, "averaged_moment": True}  # no round in between


def gradients(rank: int, steps: int, size: int = 5) -> Tensor:
    """Mean 0.3, variance 1."""
    drawn = torch.randn(steps, size, generator=torch.Generator().manual_seed(rank), dtype=torch.float64)
    return drawn + 0.3


def adam(kind: type[torch.optim.Optimizer] = torch.optim.AdamW, **options: Any) -> tuple[Tensor, torch.optim.Optimizer]:
    x = torch.nn.Parameter(torch.ones(5, dtype=torch.float64))
    return x, kind([x], lr=1e-3, betas=(BETA1, BETA2), **options)


def by_the_formula(drawn: Tensor, workers: int) -> Tensor:
    m, v = torch.zeros(drawn.shape[1], dtype=torch.float64), torch.zeros(drawn.shape[1], dtype=torch.float64)
    for t, g in enumerate(drawn, start=1):
        m = BETA1 * m + (1 - BETA1) * g
        mean = m / (1 - BETA1**t)
        v = BETA2 * v + (1 - BETA2) * (mean**2 + (g - mean) ** 2 / workers)
    return v


@pytest.mark.parametrize("options", [{}, {"maximize": True}, {"fused": True}, {"capturable": False, "amsgrad": True}])
def test_equals_the_formula(options: dict[str, Any]) -> None:
    x, optimizer = adam(**options)
    for g in gradients(0, 7):
        x.grad = g.clone()
        optimizer.step()
        correct_second_moment_(optimizer, 3, None)
    torch.testing.assert_close(optimizer.state[x]["exp_avg_sq"], by_the_formula(gradients(0, 7), 3))


def test_second_moment_is_close_to_ddp() -> None:
    """Of noise with variance 1 each of 4 workers has 1.09 alone, and 0.34 with the others."""
    drawn = torch.stack([gradients(rank, 200, 500) for rank in range(4)])
    assert drawn[0].square().mean() > 3 * drawn.mean(0).square().mean()
    assert float(by_the_formula(drawn[0], 4).mean()) == pytest.approx(float(drawn.mean(0).square().mean()), rel=0.15)


def wrapped(rank: int, kind: str) -> Tensor:
    """Steps 1 and 2 average gradients; the third overflows, the last has none."""
    x, base = adam(fused=kind.endswith("fused"))
    if kind.startswith("hook"):
        state = GossipState(base, **BY_HAND)
        optimizer = base
    else:
        state = optimizer = Decentralized(base, **BY_HAND)
    for step, g in enumerate(gradients(rank, 5)):
        x.grad = g.clone() * 4
        infinite = step == 2
        if infinite:
            x.grad[0] = torch.inf
        optimizer.grad_scale, optimizer.found_inf = torch.tensor(4.0), torch.tensor(float(infinite))
        optimizer.step()
        del optimizer.grad_scale, optimizer.found_inf
    x.grad = None
    optimizer.step()
    assert state.monitor is not None
    return base.state[x]["exp_avg_sq"]


@pytest.mark.parametrize("kind", ["hook", "hook, fused", "wrapper", "wrapper, fused"])
def test_every_entry_point_corrects_and_excludes_overflows(ranks: RankPool, kind: str) -> None:
    for rank, found in enumerate(ranks.run(wrapped, 2, (kind,))):
        drawn = gradients(rank, 5)
        torch.testing.assert_close(found, by_the_formula(drawn[[0, 1, 3, 4]], 2))


def left_alone(rank: int) -> list[bool]:
    """In the warm-up, with a decay that is in the moments, and where nobody asks for it."""
    same = []
    for kind, decay, options in (
        (torch.optim.AdamW, 0.1, {**BY_HAND, "warmup_steps": 9}),
        (torch.optim.Adam, 0.1, BY_HAND),
        (torch.optim.AdamW, 0.1, {"algorithm": "pd", "period": 100}),
    ):
        (x, base), (y, plain) = adam(kind, weight_decay=decay), adam(kind, weight_decay=decay)
        optimizer = Decentralized(base, **options)
        for g in gradients(0, 4):  # the same on all
            x.grad, y.grad = g.clone(), g.clone()
            optimizer.step()
            plain.step()
        same.append(torch.allclose(base.state[x]["exp_avg_sq"], plain.state[y]["exp_avg_sq"]))
    return same


def test_second_moment_is_unchanged_without_correction() -> None:
    assert run_ranks(left_alone, 2, "loopback") == [[True] * 3] * 2


def refused(rank: int) -> list[str]:
    x = torch.nn.Parameter(torch.ones(2))
    sentences = []
    for make in (
        lambda: Decentralized(torch.optim.SGD([x], lr=0.1), algorithm="onebit", averaged_moment=True),
        lambda: LocalAdamW([x], warmup_steps=3, averaged_moment=True),
    ):
        with pytest.raises(ConfigError) as error:
            make()
        sentences.append(str(error.value))
    return sentences


def test_option_without_adam_is_reported() -> None:
    for sentences in run_ranks(refused, 2, "loopback"):
        assert [s.split(",")[0] for s in sentences] == [
            "averaged_moment must be False with SGD",
            "averaged_moment must be False with WarmupMomentAdamW",
        ]
