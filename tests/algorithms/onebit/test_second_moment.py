"""With the 1-bit sync, Adam's second moments stay near DDP's."""

from __future__ import annotations

from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import Decentralized
from decent_opt.algorithms.onebit import second_moment
from decent_opt.integrations.ddp import GossipState, gossip_hook
from decent_opt.testing import run_ranks
from tests.helpers.combinations import quick
from tests.native.in_torch import in_torch

SIZE, WORKERS, STEPS = 3000, 8, 70
STARTED = 32  # steps, after which the start is over
COMMON = {
    "algorithm": "cpd-paper",
    "compressor": "sign:chunk=64,gain=1.35",
    "topology": "common",
    "period": 1,
    "averaged_moment": True,
    "momentum_pull": 0.4,
}


def gradients(mean: float, rank: int) -> Any:
    generator = torch.Generator().manual_seed(rank)
    return lambda: mean + torch.randn(SIZE, generator=generator)


def train(rank: int, mean: float, options: dict[str, Any], exchange: dict[str, Any] = COMMON) -> Tensor:
    """v, without the bias of its start, and how far x has moved since then."""
    x, gradient = torch.nn.Parameter(torch.zeros(SIZE)), gradients(mean, rank)
    optimizer = Decentralized(torch.optim.AdamW([x], lr=1e-3, **options), **exchange)
    for step in range(STEPS):
        if step == STARTED:
            optimizer.consensus_()
            before = x.detach().clone()
        x.grad = gradient()
        optimizer.step()
    optimizer.consensus_()
    entries = optimizer.state[x]
    return torch.stack([entries["exp_avg_sq"] / (1 - options["betas"][1] ** STEPS), x.detach() - before])


def under_ddp(mean: float, options: dict[str, Any]) -> Tensor:
    x, workers = torch.nn.Parameter(torch.zeros(SIZE)), [gradients(mean, rank) for rank in range(WORKERS)]
    optimizer = torch.optim.AdamW([x], lr=1e-3, **options)
    for step in range(STEPS):
        if step == STARTED:
            before = x.detach().clone()
        x.grad = torch.stack([gradient() for gradient in workers]).mean(0)
        optimizer.step()
    return torch.stack([optimizer.state[x]["exp_avg_sq"] / (1 - options["betas"][1] ** STEPS), x.detach() - before])


@pytest.fixture
def unbiased_estimate(monkeypatch: pytest.MonkeyPatch) -> None:
    """Weight the variance by exactly 1 / n, so that the estimate matches DDP's second moment on average."""
    monkeypatch.setattr(second_moment, "POWER", 1)
    weights = second_moment.weights(WORKERS, STEPS, (0.9, 0.999), 0.4, torch.float32)
    weight_of_mean = weights.of_m * 0.999 / (1 - 0.999)
    assert weight_of_mean == pytest.approx(1 - 1 / WORKERS), "the patch of POWER had no effect"


@pytest.mark.long
@pytest.mark.usefixtures("unbiased_estimate")
@pytest.mark.parametrize(
    ("mean", "options"),
    [(0.0, {"betas": (0.9, 0.999)}), (1.0, {"betas": (0.9, 0.999)}), (0.3, {"betas": (0.9, 0.95), "foreach": True})],
)
def test_the_workers_have_the_second_moment_of_ddp(mean: float, options: dict[str, Any]) -> None:
    found, right = run_ranks(train, WORKERS, "loopback", (mean, options), timeout=60), under_ddp(mean, options)
    for v, x in found:
        # Each worker's own squares would be mean^2 + 1, up to eight times as much.
        assert float(v.mean()) == pytest.approx(float(right[0].mean()), rel=0.12)
        assert float(x.std()) == pytest.approx(float(right[1].std()), rel=0.2) or mean
        assert float(x.mean()) == pytest.approx(float(right[1].mean()), rel=0.1, abs=0.001)


@pytest.mark.long
@pytest.mark.usefixtures("unbiased_estimate")
@pytest.mark.parametrize("warmup", [2, 30])
def test_matches_ddp_after_warmup(warmup: int) -> None:
    options = {"betas": (0.9, 0.999)}
    right, _ = under_ddp(0.0, options)
    for v, _ in run_ranks(
        train, WORKERS, "loopback", (0.0, options, {"algorithm": "onebit", "warmup_steps": warmup}), timeout=60
    ):
        assert float(v.mean()) == pytest.approx(float(right.mean()), rel=0.12)


def first_steps(rank: int, rates: list[float], alike: bool, saved_at: int | None = None) -> Tensor:
    """v of gradients that are noise, without the bias of its start; `alike`: the first is the same on all workers."""
    x, gradient = torch.nn.Parameter(torch.zeros(SIZE)), gradients(0.0, rank)
    optimizer = Decentralized(torch.optim.AdamW([x]), algorithm="onebit")
    for step, lr in enumerate(rates):
        if step == saved_at:
            state, own = deepcopy(optimizer.state_dict()), x.detach().clone()
            x = torch.nn.Parameter(torch.zeros(SIZE))
            optimizer = Decentralized(torch.optim.AdamW([x]), algorithm="onebit")
            x.data.copy_(own)
            optimizer.load_state_dict(state)
        optimizer.param_groups[0]["lr"], x.grad = lr, gradients(0.0, 9)() if alike and not step else gradient()
        optimizer.step()
    return optimizer.state[x]["exp_avg_sq"] / (1 - 0.999 ** len(rates))


@pytest.mark.parametrize(
    ("rates", "alike", "ramp"),
    [
        pytest.param([1e-3] * 13, True, 24, marks=pytest.mark.long),
        pytest.param([1e-3] * 13, False, 8, marks=pytest.mark.long),
        pytest.param([1e-3 * 0.99**step for step in range(13)], True, 24, marks=pytest.mark.long),
        pytest.param([1e-4 * (step + 1) for step in range(13)], True, 8, marks=pytest.mark.long),
        ([1e-4 * max(0, step - 1) for step in range(13)], True, 8),  # as DeepSpeed's WarmupLR begins
    ],
)
def test_updates_grow_more_slowly_without_lr_warmup(rates: list[float], alike: bool, ramp: int) -> None:
    v, *_ = run_ranks(first_steps, 4, "loopback", (rates, alike), timeout=60)
    # The two differ by a factor of 2.2. What is more is noise that the first m had.
    assert 1 <= float(v.mean()) / 4 ** (-1.125 * min(1, 12 / ramp)) < 1.5
    assert torch.equal(run_ranks(first_steps, 4, "loopback", (rates, alike, 3), timeout=60)[0], v)


def of_many_sizes(rank: int) -> Tensor:
    """v over the variance of its gradients, where exact averages stand between the rounds."""
    sizes, noise = 10 ** torch.linspace(-20, 20, SIZE).sin(), gradients(0.0, rank)
    x = torch.nn.Parameter(torch.zeros(SIZE))
    optimizer = Decentralized(torch.optim.AdamW([x], lr=1e-3), **COMMON, global_every=6)
    for _ in range(STEPS):
        x.grad = sizes * noise()
        optimizer.step()
    optimizer.consensus_()
    return optimizer.state[x]["exp_avg_sq"] / (1 - 0.999**STEPS) / sizes**2


def test_each_element_gets_its_own_second_moment() -> None:
    for ratio in run_ranks(of_many_sizes, 3, "loopback", timeout=60):
        # From 1/3, of a mean of three, to 1 where moves say nothing; that of another element can be 100 times as large.
        assert float(ratio.min()) > 0.1
        assert float(ratio.max()) < 3


def pulled_to_one(rank: int, how: str, options: dict[str, Any]) -> Tensor:
    """The workers' average after 150 steps on gradients x - 1 and noise."""
    x, other = (torch.nn.Parameter(torch.zeros(400)) for _ in range(2))
    adamw, noise = torch.optim.AdamW([x, other], lr=0.05, weight_decay=0), gradients(0.0, rank)
    optimizer = Decentralized(adamw, **{"algorithm": "onebit", **options})
    for step in range(150):
        is_used = how not in ("late", "seldom") or (step >= 40 and how == "late") or step % 7 == 0
        for parameter in (x, other):
            parameter.grad = parameter.detach() - 1 + 0.5 * noise()[:400] if is_used or parameter is x else None
        if step == 60 and how == "outlier" and rank == 0:
            x.grad *= 1e4
        if step == 60 and how == "not finite":
            x.grad += float("nan")
        optimizer.step()
        if how == "held":
            with torch.no_grad():
                other[40:] = 0
    with optimizer.averaged():
        return torch.stack([x.detach(), other.detach()])


@pytest.mark.parametrize(
    ("how", "options"),
    quick(
        [("not finite", {})],
        [
            *((how, {}) for how in ("late", "seldom", "outlier", "not finite", "held")),
            ("held", {**COMMON, "compressor": "sign:chunk=64,gain=1.9"}),
        ],
    ),
    ids=str,
)
def test_stable_with_rare_gradients_and_manual_edits(how: str, options: dict[str, Any]) -> None:
    for x, other in run_ranks(pulled_to_one, 2, "loopback", (how, options), timeout=60):
        if how == "held":
            assert float(other[40:].abs().max()) < 0.2
            other = other[:40]
        # After an outlier v is large for a thousand steps, as under DDP.
        assert float((x - 1).abs().max()) < (0.8 if how == "outlier" else 0.4)
        assert float((other - 1).abs().max()) < (1.1 if how == "seldom" else 0.4)  # after 22 steps


def second_moment_after(rank: int, steps: int, size: Any, dtype: torch.dtype = torch.float32) -> Tensor:
    """v, without the bias of its start, after noise of this size."""
    x, noise = torch.nn.Parameter(torch.zeros(SIZE, dtype=dtype)), gradients(0.0, rank)
    optimizer = Decentralized(torch.optim.AdamW([x], lr=1e-3), algorithm="onebit")
    for step in range(steps):
        x.grad = (size(rank, step) * noise()).to(dtype)
        optimizer.step()
    optimizer.close()
    return optimizer.state[x]["exp_avg_sq"].float() / (1 - 0.999**steps)


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize(("seen", "steps"), [(10, 32), pytest.param(70, 140, marks=pytest.mark.long)])
def test_spike_on_one_worker_reaches_all(workers: int, seen: int, steps: int) -> None:
    """Also of the elements whose message was on its way just then."""
    size = lambda rank, step: 1000.0 if (rank, step) == (0, seen) else 1.0  # noqa: E731
    v = torch.stack(run_ranks(second_moment_after, workers, "loopback", (steps, size), timeout=60))
    noise = gradients(0.0, 0)
    spike = [1000 * noise() for _ in range(seen + 1)][-1]
    expected = spike**2 / workers**2.125 * 0.001 * 0.999 ** (steps - seen) / (1 - 0.999**steps)
    ratios = (v / expected)[:, spike.abs() > 500]
    assert 0.7 < float(ratios.min()) < float(ratios.max()) < 1.4  # three roundings, and m^2 of the steps after it


@pytest.mark.parametrize("compiled", [True, pytest.param(False, marks=pytest.mark.long)])
def test_estimate_tracks_growing_gradients_between_messages(compiled: bool) -> None:
    with nullcontext() if compiled else in_torch():
        found = run_ranks(
            second_moment_after, 4, "loopback", (60, lambda _, step: 30.0 if step >= 40 else 1.0), timeout=60
        )
    assert [float(v.mean()) for v in found] == pytest.approx([(20 * 30**2 + 40) / 60 / 4**1.125] * 4, rel=0.1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("b2", [0.9, 0.95, 0.999])
@pytest.mark.parametrize("workers", [2, 64, 1024])
def test_rounding_leaves_no_second_moment_below_0(dtype: torch.dtype, workers: int, b2: float) -> None:
    g = torch.logspace(-25, 1, 20_000).to(dtype)
    v, m = torch.zeros_like(g), torch.zeros_like(g)
    second_moment.prepare_([v], [m], [g], second_moment.weights(workers, 100, (0.9, b2), 0.4, dtype), None)
    assert float(v.mul_(b2).addcmul_(g, g, value=1 - b2).min()) >= 0


@pytest.mark.parametrize("steps", [3, 100])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_grad_scaler_skipped_and_regular_steps(steps: int, dtype) -> None:
    noise, weights = gradients(0.0, 0), second_moment.weights(8, steps, (0.9, 0.999), 0.4, torch.float32)
    v, m, g = torch.stack([noise() ** 2, noise(), noise()]).to(dtype)
    found = v.clone()
    second_moment.prepare_([found], [m], [g * torch.inf], weights, torch.ones(()))
    assert torch.equal(found, v)
    second_moment.prepare_([found], [m], [g], weights, torch.zeros(()))
    second_moment.prepare_([v], [m], [g], weights, None)
    torch.testing.assert_close(found, v)


@pytest.mark.parametrize("compiled", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.parametrize("directions", [1, 4, 64])
def test_low_rank_noise_counts_as_noise(compiled: bool, directions: int) -> None:
    """As a classifier's, whose gradients often point against the first moment by chance."""
    random, steps = torch.Generator().manual_seed(0), 2000
    basis = torch.randn(directions, 512, generator=random)
    v, m, squares = torch.zeros(3, 512)
    with nullcontext() if compiled else in_torch():
        for step, g in enumerate(torch.randn(steps, directions, generator=random) @ basis):
            second_moment.prepare_([v], [m], [g], second_moment.weights(8, 100 + step, (0.9, 0.999), 0, g.dtype), None)
            v.mul_(0.999).addcmul_(g, g, value=0.001)
            m.lerp_(g, 0.1)
            squares.lerp_(g**2, 0.001)
    assert float(v.sum() / squares.sum()) == pytest.approx(8**-1.125, rel=0.1)


def with_late_gradients(rank: int, how: str, by_hooks: bool) -> Tensor:
    torch.manual_seed(0)
    model, noise = torch.nn.Linear(SIZE, 1, bias=False), gradients(0.0, rank)
    x, adamw = model.weight, torch.optim.AdamW(model.parameters())
    if by_hooks:
        model = torch.nn.parallel.DistributedDataParallel(model)
        model.register_comm_hook(ours := GossipState(adamw, ddp=model, algorithm="onebit"), gossip_hook)
    optimizer = adamw if by_hooks else (ours := Decentralized(adamw, algorithm="onebit"))

    def closure() -> float:
        adamw.zero_grad()
        model(noise() * (4 if how == "hook" else 1)).backward()
        return 7.0

    def shrink(*_: object) -> None:
        x.grad /= 4

    if how == "hook":
        adamw.register_step_pre_hook(shrink)
    for _ in range(12):
        if how == "closure":
            assert optimizer.step(closure) == 7.0
        else:
            closure()
            optimizer.step()
    ours.rounds.close()
    return x.detach()


@pytest.mark.parametrize("by_hooks", [False, True])
def test_closures_and_hooks_may_set_gradients_inside_the_step(ranks, by_hooks: bool) -> None:
    plain, *others = (ranks.run(with_late_gradients, 2, (how, by_hooks))[0] for how in ("plain", "closure", "hook"))
    assert all(torch.equal(plain, other) for other in others)


class Clipping(torch.optim.AdamW):
    def step(self, closure: None = None) -> None:
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], self.param_groups[0]["max_grad_norm"])
        super().step()


class Changing(torch.optim.AdamW):
    """Does something to the gradient in its step."""

    def __init__(self, params: Any, change: Any) -> None:
        super().__init__(params)
        self.change = change

    def step(self, closure: None = None) -> None:
        (x,) = self.param_groups[0]["params"]
        given = x.grad
        x.grad = self.change(given)
        super().step()
        x.grad = given


OTHER_RULES = {
    "clips a later spike": partial(Changing, change=lambda g: g.clamp_(-10, 10)),
    "centres .data": partial(Changing, change=lambda g: g.data.sub_(g.mean())),
    "normalises a copy": partial(Changing, change=lambda g: g / g.norm()),
    "Adamax": torch.optim.Adamax,
}


@pytest.mark.parametrize("saved_at", [None, 1, 4])
@pytest.mark.parametrize("rule", OTHER_RULES)
def test_other_update_rules_keep_their_second_moment(rule: str, saved_at) -> None:
    onebit = partial(Decentralized, algorithm="onebit")

    def train(rank: int, wrap: Any = onebit) -> Tensor:
        x, noise = torch.nn.Parameter(torch.zeros(SIZE)), gradients(1.0, rank)
        optimizer = wrap(OTHER_RULES[rule]([x]))
        for step in range(7):
            if step == saved_at:
                state, x = deepcopy(optimizer.state_dict()), torch.nn.Parameter(x.detach().clone())
                optimizer = wrap(OTHER_RULES[rule]([x]))
                optimizer.load_state_dict(state)
            x.grad = noise() * (100 if step == 4 else 1)
            optimizer.step()
        assert x.isfinite().all()
        return optimizer.state[x]["exp_inf" if rule == "Adamax" else "exp_avg_sq"]

    assert torch.equal(run_ranks(train, 2, "loopback", timeout=60)[0], train(0, lambda base: base))


def test_an_optimizer_that_clips_keeps_its_own_squares(caplog) -> None:
    def train(rank: int) -> float:
        x, noise = torch.nn.Parameter(torch.zeros(SIZE)), gradients(0.0, rank)
        optimizer = Decentralized(Clipping([{"params": [x], "max_grad_norm": 1.0}]), algorithm="onebit")
        for _ in range(6):
            x.grad = noise()
            optimizer.step()
        return float(optimizer.state[x]["exp_avg_sq"].sum()) / (1 - 0.999**6)

    assert run_ranks(train, 2, "loopback", timeout=60) == pytest.approx([1, 1], rel=0.01)
    assert "it clips gradients in its step" in caplog.text
