"""Second moments are detected in the state of any Adam variant, without false positives."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import Decentralized
from decent_opt.local_steps.adam.local_correction import correct_second_moment_, note_before_step
from decent_opt.local_steps.state.nonfinite import clean_state_
from decent_opt.testing import run_ranks

BETA1, BETA2 = 0.8, 0.95
SIZE = 6
OWN = {"algorithm": "cpd-paper", "period": 1, "averaged_moment": True}  # each worker corrects its own second moment


class Theirs(torch.optim.Optimizer):
    """AdamW of another package: names of its own, counts that are no tensors."""

    names = ("state1", "state2")

    def __init__(self, parameters: Any, lr: float = 1e-3) -> None:
        super().__init__(parameters, {"lr": lr, "betas": (BETA1, BETA2), "eps": 1e-8, "weight_decay": 0.1})

    def gradient(self, p: Tensor) -> Tensor:
        return p.grad  # type: ignore[return-value]

    def squared(self, g: Tensor, m: Tensor) -> Tensor:
        return g * g

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is None:
                    continue
                state, (first, second) = self.state[p], self.names
                if not state:
                    state |= {"step": 0, first: torch.zeros_like(p), second: torch.zeros_like(p)}
                state["step"] += 1
                state[first].lerp_(self.gradient(p), 1 - BETA1)
                state[second].lerp_(self.squared(self.gradient(p), state[first]), 1 - BETA2)
                p.sub_(group["lr"] * state[first] / (state[second].sqrt() + group["eps"]))


class CountsOnce(Theirs):
    """As DeepSpeed's FusedAdam: only the last parameter's count goes on."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        super().step()
        for p in self.param_groups[0]["params"][:-1]:
            self.state[p]["step"] = 0


class L2(Theirs):
    """Weight decay in the gradient, without a word of it."""

    def gradient(self, p: Tensor) -> Tensor:
        return p.grad + 0.1 * p  # type: ignore[operator]


class Belief(Theirs):
    """AdaBelief: the variance, under the names that torch has for Adam's moments."""

    names = ("exp_avg", "exp_avg_sq")

    def squared(self, g: Tensor, m: Tensor) -> Tensor:
        return (g - m) ** 2


class LeavesOut(torch.optim.AdamW):
    """Takes no step on gradients that are not finite."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        if all(p.grad is None or bool(p.grad.isfinite().all()) for p in self.param_groups[0]["params"]):
            super().step()


def drawn(steps: int, seed: int = 0) -> Tensor:
    return torch.randn(steps, SIZE, generator=torch.Generator().manual_seed(seed), dtype=torch.float64) + 0.3


def by_the_formula(gradients: Tensor, workers: int) -> Tensor:
    m, v = torch.zeros(SIZE, dtype=torch.float64), torch.zeros(SIZE, dtype=torch.float64)
    for t, g in enumerate(gradients, start=1):
        m = BETA1 * m + (1 - BETA1) * g
        mean = m / (1 - BETA1**t)
        v = BETA2 * v + (1 - BETA2) * (mean**2 + (g - mean) ** 2 / workers)
    return v


def parameter() -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.linspace(1, 2, SIZE, dtype=torch.float64))


def torch_adam(kind: type[torch.optim.Optimizer], **options: Any) -> Callable[[Any], torch.optim.Optimizer]:
    return lambda parameters: kind(parameters, lr=1e-3, betas=(BETA1, BETA2), **options)


def train(optimizer: torch.optim.Optimizer, gradients: Tensor, looks: bool = True) -> None:
    """All parameters have the same gradient."""
    for g in gradients:
        for group in optimizer.param_groups:
            for p in group["params"]:
                p.grad = g.clone()
        if looks:
            note_before_step(optimizer)
        optimizer.step()
        correct_second_moment_(optimizer, 3, None)


@pytest.mark.parametrize("looks", [True, False])
@pytest.mark.parametrize(
    ("make", "name"),
    [
        (Theirs, "state2"),
        (CountsOnce, "state2"),
        (torch_adam(LeavesOut), "exp_avg_sq"),
        (torch_adam(torch.optim.NAdam), "exp_avg_sq"),
        (torch_adam(torch.optim.RAdam), "exp_avg_sq"),
        (torch_adam(torch.optim.AdamW, amsgrad=True, foreach=True), "exp_avg_sq"),
    ],
)
def test_every_adam_is_corrected(make: Callable[..., torch.optim.Optimizer], name: str, looks: bool) -> None:
    x, y = parameter(), parameter()
    optimizer = make([x, y])
    train(optimizer, drawn(6), looks)
    for p in (x, y):
        torch.testing.assert_close(optimizer.state[p][name], by_the_formula(drawn(6), 3))


@pytest.mark.parametrize("kind", [L2, Belief])
def test_other_state_is_unchanged(kind: type[Theirs]) -> None:
    """From the first step on, and in a state that was loaded."""
    (x, y), gradients = (parameter(), parameter()), drawn(8)
    optimizer, plain = kind([x]), kind([y])
    train(optimizer, gradients[:4])
    saved = copy.deepcopy(optimizer.state_dict())
    optimizer = kind([x])
    optimizer.load_state_dict(saved)
    train(optimizer, gradients[4:])
    for g in gradients:
        y.grad = g.clone()
        plain.step()
    assert torch.equal(optimizer.state[x][kind.names[1]], plain.state[y][kind.names[1]])
    assert note_before_step(optimizer) == "it does not follow the squares of the gradients"


def test_skipped_step_changes_nothing() -> None:
    x, gradients = parameter(), drawn(6)
    optimizer = torch_adam(LeavesOut)([x])
    spoilt = torch.cat([gradients[:1] * torch.nan, gradients[:3], gradients[:1] * torch.nan, gradients[3:]])
    train(optimizer, spoilt)
    torch.testing.assert_close(optimizer.state[x]["exp_avg_sq"], by_the_formula(gradients, 3))


def test_late_or_reset_state() -> None:
    (x, y), gradients = (parameter(), parameter()), drawn(6)
    optimizer = torch_adam(torch.optim.AdamW)([x, y])
    for step, g in enumerate(gradients):
        x.grad, y.grad = g.clone(), g.clone() if step >= 2 else None
        if step == 3:
            optimizer.state.pop(x)
        note_before_step(optimizer)
        optimizer.step()
        correct_second_moment_(optimizer, 3, None)
    torch.testing.assert_close(optimizer.state[x]["exp_avg_sq"], by_the_formula(gradients[3:], 3))
    torch.testing.assert_close(optimizer.state[y]["exp_avg_sq"], by_the_formula(gradients[2:], 3))


class In8Bits(Theirs):
    """Keeps the second moment of large parameters in bytes."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for p in self.param_groups[0]["params"]:
            self.state[p] |= {"step": 1, "state1": torch.ones_like(p), "state2": torch.ones(p.shape, dtype=torch.uint8)}


def said_by(rank: int, kind: type[torch.optim.Optimizer]) -> None:
    x = torch.nn.Parameter(torch.ones(SIZE))
    optimizer = Decentralized(kind([x], lr=1e-3), algorithm="onebit", averaged_moment=True)
    for _ in range(4):
        x.grad = torch.ones(SIZE)
        optimizer.step()


@pytest.mark.parametrize(("kind", "why"), [(In8Bits, "fewer bits"), (Belief, "squares"), (Theirs, None)])
def test_uncorrected_state_warns_once(caplog: pytest.LogCaptureFixture, kind: type[Theirs], why: str | None) -> None:
    run_ranks(said_by, 2, "loopback", (kind,))
    found = [message for message in caplog.messages if "second moment" in message]
    assert len(found) == (why is not None)
    assert all(kind.__name__ in message and str(why) in message for message in found)


def overflows(rank: int, fused: bool) -> Tensor:
    """While a GradScaler looks for its scale, Adam has no state; rank 1 finds it later."""
    x = torch.nn.Parameter(torch.zeros(SIZE))
    base = torch.optim.AdamW([x], lr=0.1, betas=(BETA1, BETA2), fused=fused)
    optimizer = Decentralized(base, **OWN)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (126 + rank))
    for _ in range(6):
        optimizer.zero_grad()
        scaler.scale((x * (1 + rank)).sum()).backward()  # type: ignore[no-untyped-call]
        scaler.step(optimizer)
        scaler.update()
    return base.state[x]["exp_avg_sq"] / (1 - BETA2 ** float(base.state[x]["step"]))


@pytest.mark.parametrize("fused", [False, True])
def test_the_first_steps_overflow(fused: bool) -> None:
    for rank, found in enumerate(run_ranks(overflows, 2, "loopback", (fused,))):
        torch.testing.assert_close(found, torch.full((SIZE,), (1.0 + rank) ** 2))  # all gradients are alike


def begun_anew(rank: int, how: str) -> Tensor:
    """A program removes Adam's state after the second of four steps; ours stands beside it."""
    x = torch.nn.Parameter(torch.ones(SIZE, dtype=torch.float64))
    base = torch_adam(torch.optim.AdamW)([x])
    optimizer = Decentralized(base, **OWN)
    for step, g in enumerate(drawn(4, rank)):
        if step == 2 and how == "by name":
            for name in ("step", "exp_avg", "exp_avg_sq"):
                del base.state[x][name]
        elif step == 2:
            base.state[x] = {}
        x.grad = g.clone()
        optimizer.step()
    return base.state[x]["exp_avg_sq"]


@pytest.mark.parametrize("how", ["by name", "whole"])
def test_removed_moments_restart(how: str) -> None:
    for rank, found in enumerate(run_ranks(begun_anew, 2, "loopback", (how,))):
        torch.testing.assert_close(found, by_the_formula(drawn(4, rank)[2:], 2))


class Codes(Tensor):
    """As torchao keeps moments: codes and a scale, in a tensor that says it is float32 and computes nothing."""

    @staticmethod
    def __new__(cls, codes: Tensor, scale: Tensor) -> Codes:
        return Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes: Tensor, scale: Tensor) -> None:
        self.codes, self.scale = codes, scale

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["codes", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise NotImplementedError(func)


def test_nonfinite_8_bit_moments_are_cleaned() -> None:
    x = parameter()
    optimizer = Theirs([x])
    codes = Codes(torch.ones(SIZE, dtype=torch.uint8), torch.tensor([torch.nan, 2.0]))
    optimizer.state[x] = {"state2": codes}
    clean_state_(optimizer, x)
    assert codes.scale.tolist() == [0.0, 2.0]
