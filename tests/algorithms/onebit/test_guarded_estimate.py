"""Adam's moments stay valid if the optimizer skips or shortens an update, or raises."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.algorithms.adam.detect import always_updates
from decent_opt.algorithms.onebit import second_moment
from decent_opt.algorithms.onebit.guarded_estimate import GuardedEstimate
from decent_opt.testing import run_ranks
from tests.helpers.combinations import quick

SIZE, AT = 500, 14
ONEBIT = {"algorithm": "onebit"}
METHODS = {"1-bit sync": ONEBIT, "local correction": {"algorithm": "pd", "period": 4, "averaged_moment": True}}


class Weighted(torch.optim.Optimizer):
    """Adam that scales each parameter's update by a weight, and counts a step even if that weight is 0."""

    def __init__(self, parameters: list[Tensor]) -> None:
        super().__init__(parameters, {"lr": 1e-3, "betas": (0.9, 0.95), "eps": 1e-8})
        self.weights = [1.0, 1.0]

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for p, weight in zip(self.param_groups[0]["params"], self.weights, strict=True):
            state = self.state[p]
            if not state:
                state.update(step=0, exp_avg=torch.zeros_like(p), exp_avg_sq=torch.zeros_like(p))
            state["step"] += 1
            m = state["exp_avg"].lerp_(p.grad, 0.1 * weight)
            v = state["exp_avg_sq"].lerp_(p.grad**2, 0.05 * weight)
            p.addcdiv_(m, v.sqrt() + 1e-8, value=-1e-3 * weight)


def finite_only(parameters: list[Tensor]) -> torch.optim.Optimizer:
    """Return an AdamW whose step is patched to skip gradients that are not finite."""
    adamw = torch.optim.AdamW(parameters, betas=(0.9, 0.95))
    step = adamw.step
    adamw.step = lambda closure=None: step() if parameters[0].grad.isfinite().all() else None
    return adamw


def around_a_spike(
    rank: int, make: Callable[..., Any], spike: float, disturb: Callable[[Any], object], options: dict[str, Any]
) -> Tensor:
    """Return the second moments before and after a step on a spike, which `disturb` prepares."""
    parameters = [nn.Parameter(torch.zeros(SIZE)) for _ in range(2)]
    base = make(parameters)
    optimizer = Decentralized(base, **options)
    generator = torch.Generator().manual_seed(rank)
    moments = []
    for step in range(AT + 1):
        for p in parameters:
            p.grad = torch.randn(SIZE, generator=generator) * (spike if step == AT else 1)
        if step < AT:
            optimizer.step()
        else:
            with disturb(base):
                optimizer.step()
        moments.append(torch.stack([base.state[p]["exp_avg_sq"] for p in parameters]))
    optimizer.close()
    assert all(p.isfinite().all() for p in parameters)
    return torch.stack(moments[-2:])


def weighted(*weights: float) -> Callable[[Any], Any]:
    def disturb(base: Any) -> Any:
        base.weights = weights
        return torch.no_grad()

    return disturb


@pytest.mark.parametrize("method", quick(["local correction"], METHODS))
@pytest.mark.parametrize("weights", [(0, 0), (1, 0), (0.3, 0.01)], ids=str)
def test_second_moments_stay_positive(method: str, weights: tuple[float, float]) -> None:
    arguments = Weighted, 30.0, weighted(*weights), METHODS[method]
    for before, after in run_ranks(around_a_spike, 3, "loopback", arguments, timeout=60):
        assert float(after.min()) > 0
        if method == "1-bit sync":
            assert [torch.equal(*pair) for pair in zip(before, after, strict=True)] == [not w for w in weights]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("spike", [torch.inf, torch.nan])
def test_a_step_that_skips_nonfinite_gradients_changes_nothing(method: str, spike: float) -> None:
    arguments = finite_only, spike, weighted(), METHODS[method]
    for before, after in run_ranks(around_a_spike, 2, "loopback", arguments, timeout=60):
        assert torch.equal(before, after)


@pytest.mark.parametrize("make", [torch.optim.AdamW, Weighted])
def test_a_step_that_raises_leaves_valid_moments(make: Any) -> None:
    def disturb(base: Any) -> Any:
        base.param_groups[0]["amsgrad"] = True  # AdamW then misses an entry of its state
        base.weights = []
        return pytest.raises((KeyError, ValueError))

    for before, after in run_ranks(around_a_spike, 2, "loopback", (make, 30.0, disturb, ONEBIT), timeout=60):
        assert float(after.min()) >= 0
        assert make is not Weighted or torch.equal(before, after)


@pytest.mark.parametrize("steps", [3, 100])
def test_a_full_step_ends_at_the_usual_estimate(steps: int) -> None:
    v, m, g = torch.randn(3, SIZE, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    v = v.square() / 50  # small enough that about half of the elements go below 0
    weights = second_moment.weights(8, steps, (0.9, 0.95), 0.4, v.dtype)
    expected = v.clone()
    second_moment.prepare_([expected], [m], [g], weights, None)
    estimate = GuardedEstimate([v], [m], [g], weights, 0.95)
    assert float(expected.min()) < 0 <= float(v.min())
    m.lerp_(g, 0.1)
    v.lerp_(g**2, 0.05)
    estimate.complete_()
    torch.testing.assert_close(v, expected.lerp(g**2, 0.05))


def test_only_replaced_steps_are_guarded() -> None:
    parameters = [nn.Parameter(torch.zeros(1))]
    scheduled = type("Subclass", (torch.optim.AdamW,), {})(parameters)
    torch.optim.lr_scheduler.StepLR(scheduled, 1)
    assert always_updates(scheduled)
    assert not always_updates(Weighted(parameters))
    assert not always_updates(finite_only(parameters))
