"""Weight-like optimizer state is detected by probing the optimizer, not by its name."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt import ConfigError, Decentralized, LocalAdamW
from decent_opt.local_steps.state.weight_like import WeightLikeState, find_weight_like
from decent_opt.testing import run_ranks
from tests.helpers.optimizers import Base, ScheduleFree


def parameters() -> list[nn.Parameter]:
    return [nn.Parameter(torch.ones(8, 8)), nn.Parameter(torch.zeros(8))]


@pytest.fixture
def try_every_optimizer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `find_weight_like` run its trial on SGD, Adam and AdamW too, which it normally skips."""
    monkeypatch.setattr("decent_opt.local_steps.state.weight_like._KNOWN", ())
    with mock.patch("decent_opt.local_steps.state.weight_like._find") as trial:
        find_weight_like(torch.optim.AdamW(parameters()))
    trial.assert_called()


class Masters(Base):
    """16-bit parameters, rounded from float32 ones."""

    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        master = state.setdefault("master", p.float())
        master.sub_(lr * p.grad.float())
        p.copy_(master)


class MeanOfWeights(Base):
    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        super().move(p, state, lr)
        state.setdefault("mean", p.clone()).lerp_(p, 0.1)


class MeanFromZero(Base):
    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        super().move(p, state, lr)
        state.setdefault("mean", torch.zeros_like(p)).lerp_(p, 0.1)


class WayBack(Base):
    """Sharpness-aware (arXiv 2010.01412): within a step it goes up, and back."""

    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        state["old"] = p.clone()
        p.add_(p.grad, alpha=0.05).copy_(state["old"])
        super().move(p, state, lr)


class DistanceFromStart(Base):
    """Prodigy (arXiv 2306.06101) and D-Adaptation take long steps far from the start."""

    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        start = state.setdefault("start", p.clone())
        super().move(p, state, lr * (1 + float((p - start).norm())))


class SumOfGradients(Base):
    """Dual averaging: the place is computed from all gradients, and not from the last place."""

    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        start, total = state.setdefault("start", p.clone()), state.setdefault("sum", torch.zeros_like(p))
        p.copy_(start - lr * total.add_(p.grad))


class MastersElsewhere(Base):
    def __init__(self, params: Any, lr: float = 0.1) -> None:
        super().__init__(params, lr)
        self.masters: dict[Tensor, Tensor] = {}

    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        p.copy_(self.masters.setdefault(p, p.clone()).sub_(lr * p.grad))


class SlowWeights(torch.optim.Optimizer):
    """Lookahead (arXiv 1907.08610) as many write it: around another one, with a state that the constructor makes."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        self.inner = inner
        super().__init__(inner.param_groups, {})
        self.param_groups, self.steps = inner.param_groups, 0
        for p in (p for group in self.param_groups for p in group["params"]):
            self.state[p]["slow"] = p.detach().clone()

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self.inner.step()
        self.steps += 1
        for p in (p for group in self.param_groups for p in group["params"] if self.steps % 5 == 0):
            p.copy_(self.state[p]["slow"].lerp_(p, 0.5))


NOTHING = WeightLikeState()


@pytest.mark.parametrize(
    ("make", "places"),
    [
        (ScheduleFree, WeightLikeState(steering=("fast",))),
        (lambda p: Masters([q.data.bfloat16().requires_grad_() for q in p]), WeightLikeState(steering=("master",))),
        (lambda p: SlowWeights(torch.optim.AdamW(p)), WeightLikeState(steering=("slow",))),
        (MeanOfWeights, WeightLikeState(following=("mean",))),
        (MeanFromZero, WeightLikeState(following=("mean",))),
        (lambda p: torch.optim.ASGD(p, t0=2), WeightLikeState(following=("ax",))),
        (lambda p: torch.optim.ASGD(p, t0=5000), WeightLikeState(following=("ax",))),  # starts averaging late
        (WayBack, NOTHING),
        (DistanceFromStart, NOTHING),
        (SumOfGradients, WeightLikeState(recomputed=True)),
        (MastersElsewhere, WeightLikeState(recomputed=True)),
        (lambda p: torch.optim.SGD(p, lr=0.0, momentum=0.9, weight_decay=0.1), NOTHING),
        (lambda p: torch.optim.AdamW(p, lr=torch.tensor(0.0)), NOTHING),
        (lambda p: torch.optim.Adam(p, weight_decay=0.1, amsgrad=True), NOTHING),
        (torch.optim.NAdam, NOTHING),
        (torch.optim.Adagrad, NOTHING),
        (torch.optim.Adafactor, NOTHING),
        (torch.optim.Rprop, NOTHING),
        (torch.optim.LBFGS, NOTHING),
        (lambda p: torch.optim.Muon(p[:1]), NOTHING),
    ],
)
@pytest.mark.usefixtures("try_every_optimizer")
def test_detects_weight_like_state(make: Callable[[Any], torch.optim.Optimizer], places: WeightLikeState) -> None:
    before, optimizer = torch.get_rng_state(), make(parameters())
    values = [p.detach().clone() for group in optimizer.param_groups for p in group["params"]]
    assert find_weight_like(optimizer) == places
    after = [p for group in optimizer.param_groups for p in group["params"]]
    assert all(torch.equal(p, value) and p.grad is None for p, value in zip(after, values, strict=True))
    assert torch.equal(torch.get_rng_state(), before)


KINDS = [kind for kind in vars(torch.optim).values() if isinstance(kind, type) and kind is not torch.optim.Optimizer]


@pytest.mark.parametrize("shape", [(), (1,), (1, 1), (2,), (3, 2)], ids=str)
@pytest.mark.usefixtures("try_every_optimizer")
def test_small_moments_are_not_weight_like(shape: tuple[int, ...]) -> None:
    """Of torch's optimizers, and of the base of `LocalAdamW`, which may then have outer momentum."""
    for kind in KINDS:
        if kind is not torch.optim.SparseAdam and (kind is not torch.optim.Muon or len(shape) == 2):
            expected = WeightLikeState(following=("ax",)) if kind is torch.optim.ASGD else NOTHING
            assert find_weight_like(kind([nn.Parameter(torch.zeros(shape))])) == expected, kind
    found = LocalAdamW([nn.Parameter(torch.zeros(shape))], warmup_steps=2)
    assert find_weight_like(found.base) == NOTHING
    assert find_weight_like(ScheduleFree([nn.Parameter(torch.zeros(shape))])) == WeightLikeState(steering=("fast",))


def test_a_step_that_a_scheduler_has_wrapped_is_not_called() -> None:
    optimizer = ScheduleFree(parameters())
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.0)
    assert find_weight_like(optimizer) == WeightLikeState(steering=("fast",))
    assert not optimizer.state


class WithResources(ScheduleFree):
    def __del__(self) -> None:
        """Would free what the copy has, too."""


class WithItsModel(ScheduleFree):
    def __init__(self, params: Any) -> None:
        super().__init__(params)
        self.model = nn.Linear(1, 1)


def trained(rank: int, kind: Callable[[Any], torch.optim.Optimizer], method: str = "pd") -> dict[str, float]:
    """Optima 8 and 12, so that the common one is 10."""
    x = nn.Parameter(torch.full((), 10.0 + rank))
    base = kind([x])
    optimizer = Decentralized(base, algorithm=method, period=4, topology="complete")
    for _ in range(100):
        x.grad = (x - 8.0 - 4.0 * rank).detach()
        optimizer.step()
    with optimizer.averaged():
        entries = {key: float(value) for key, value in base.state[x].items() if isinstance(value, Tensor)}
        return {"x": float(x.detach()), **entries}


@pytest.mark.parametrize("kind", [ScheduleFree, lambda p: SlowWeights(torch.optim.SGD(p, lr=0.1)), MeanOfWeights])
def test_workers_agree_on_weight_like_state(kind: Callable[[Any], torch.optim.Optimizer]) -> None:
    first, second = run_ranks(trained, 2, "loopback", (kind,))
    assert first == second
    assert all(value == pytest.approx(10.0, abs=0.3) for value in first.values())


def test_stored_initial_weights_are_unchanged() -> None:
    for found in run_ranks(trained, 2, "loopback", (DistanceFromStart,)):
        assert found["start"] == 10.0


@pytest.mark.parametrize("kind", [WithResources, WithItsModel])
def test_unprobeable_optimizer_is_inspected_in_first_round(
    kind: Callable[[Any], torch.optim.Optimizer], caplog: pytest.LogCaptureFixture
) -> None:
    run_ranks(trained, 2, "loopback", (kind,))
    result = [line for line in caplog.messages if "WEIGHT_LIKE_STATE['With" in line and "('fast',)" in line]
    assert len(result) == 2  # once on each worker


@pytest.mark.parametrize("kind", [WithResources, WithItsModel, MastersElsewhere])
def test_cpd_rejects_an_optimizer_that_may_undo_its_rounds(kind: Callable[[Any], torch.optim.Optimizer]) -> None:
    def train(rank: int) -> None:
        with pytest.raises(ConfigError, match='algorithm must be "allreduce"'):
            trained(rank, kind, "cpd")

    run_ranks(train, 2, "loopback")


def test_ineffective_rounds_warn_once(caplog: pytest.LogCaptureFixture) -> None:
    run_ranks(trained, 2, "loopback", (MastersElsewhere,))
    assert sum("soon undoes" in line for line in caplog.messages) == 1
