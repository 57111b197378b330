"""Every stepped parameter is mixed along with its weight-like state, whatever produced its gradient."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import ConfigError, Decentralized
from decent_opt.optim import WEIGHT_LIKE_STATE
from decent_opt.testing import run_ranks, seeded


def by_hand(rank: int, options: dict[str, Any]) -> tuple[Tensor, Tensor]:
    """Zeroth order: two evaluations make the gradient; the parameter never required one."""
    x, frozen = (nn.Parameter(torch.full((3,), 5.0), requires_grad=False) for _ in range(2))
    optimizer = Decentralized(
        torch.optim.Adam([x, frozen], lr=0.1), period=2, topology="complete", **{"algorithm": "pd", **options}
    )
    noise = torch.Generator().manual_seed(rank)
    for _ in range(10):
        way = torch.randn(3, generator=noise)
        slope = ((x + 1e-2 * way - rank).square().sum() - (x - 1e-2 * way - rank).square().sum()) / 2e-2
        x.grad = slope * way
        optimizer.step()
    optimizer.consensus_()
    return x.detach(), frozen.detach()


@pytest.mark.parametrize("options", [{}, {"algorithm": "cpd-paper"}, {"overlap_steps": 1}, {"warmup_steps": 3}])
def test_gradients_that_were_set_manually(options: dict[str, Any]) -> None:
    (first, frozen), (second, _) = run_ranks(by_hand, 2, "loopback", (options,))
    assert torch.equal(first, second)
    assert not torch.equal(first, frozen)
    assert torch.equal(frozen, torch.full((3,), 5.0))


def with_a_stale_gradient(rank: int, options: dict[str, Any]) -> tuple[Tensor, int]:
    """Rank 1 has tried a backward pass before the first layer was frozen, so that its optimizer steps this layer."""
    with seeded(0):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    if rank == 1:
        model(torch.ones(1, 4)).sum().backward()
    model[0].requires_grad_(False)
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), lr=0.1), period=2, **{"algorithm": "pd", **options})
    data = torch.Generator().manual_seed(rank)
    for _ in range(8):
        model(torch.randn(8, 4, generator=data)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.consensus_()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]), optimizer.decent_round


EVERY_ROUND: list[dict[str, Any]] = [
    {},
    {"algorithm": "cpd-paper"},
    {"overlap_steps": 1},
    {"warmup_steps": 3},
    {"outer_momentum": 0.5},
    {"global_every": 2},
]


@pytest.mark.parametrize("options", EVERY_ROUND)
def test_manual_gradient_on_one_worker_keeps_ranks_in_sync(options: dict[str, Any]) -> None:
    (first, rounds), (second, others) = run_ranks(with_a_stale_gradient, 2, "loopback", (options,), timeout=30)
    assert torch.equal(first, second)
    assert rounds == others > 0


def skipping_the_first(rank: int, dtype: torch.dtype) -> tuple[Tensor, bool]:
    x = nn.Parameter(torch.ones(3, dtype=dtype), requires_grad=False)
    optimizer = Decentralized(torch.optim.Adam([x], lr=0.1), algorithm="pd", period=1, topology="complete")
    for step in range(3):
        if step == 0 and rank == 0:
            optimizer.skip_step()
        else:
            x.grad = torch.full_like(x, 1.0 + rank)
            optimizer.step()
    return x.detach(), "decent_remainder" in optimizer.state[x]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_worker_that_steps_manually_later_than_others(dtype: torch.dtype) -> None:
    results = run_ranks(skipping_the_first, 3, "loopback", (dtype,), timeout=30)
    assert all(torch.equal(x, results[0][0]) for x, _ in results)
    assert all(wide == (dtype == torch.bfloat16) for _, wide in results)  # rounding loses nothing, as elsewhere


def with_frozen_integers(rank: int) -> Tensor:
    packed = nn.Parameter(torch.tensor([rank, 7], dtype=torch.uint8), requires_grad=False)
    scale = nn.Parameter(torch.full((2,), float(rank)))
    optimizer = Decentralized(torch.optim.AdamW([packed, scale], lr=0.0), algorithm="pd", period=1, topology="complete")
    scale.grad = torch.zeros(2)
    optimizer.step()
    return packed.detach()


def test_frozen_integers_start_identically_and_are_no_obstacle() -> None:
    for packed in run_ranks(with_frozen_integers, 2, "loopback"):
        assert packed.tolist() == [0, 7]


def complex_moments(rank: int) -> Tensor:
    x = nn.Parameter(torch.zeros(2, dtype=torch.complex64))
    base = torch.optim.SGD([x], lr=0.1, momentum=0.9)
    optimizer = Decentralized(base, algorithm="pd", period=1, topology="complete", momentum_sync="average")
    x.grad = torch.full((2,), complex(rank, -rank))
    optimizer.step()
    moment: Tensor = base.state[x]["momentum_buffer"]
    return moment


def test_moments_of_complex_parameters_are_moments() -> None:
    for moment in run_ranks(complex_moments, 2, "loopback"):
        assert moment.tolist() == [0.5 - 0.5j] * 2


class SlowWeights(torch.optim.SGD):
    """Lookahead (arXiv 1907.08610) with k = 3: every third step goes back half of the way to where it began."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state.setdefault("slow", p.detach().clone())
                state["count"] = state.get("count", 0) + 1
        super().step(closure)
        for group in self.param_groups:
            for p in group["params"]:
                if self.state[p]["count"] % 3 == 0:
                    self.state[p]["slow"].lerp_(p.detach(), 0.5)
                    p.detach().copy_(self.state[p]["slow"])


def looking_ahead(rank: int, options: dict[str, Any]) -> tuple[float, float]:
    x = nn.Parameter(torch.zeros(()))
    base = SlowWeights([x], lr=0.2)
    optimizer = Decentralized(base, period=2, topology="complete", **{"algorithm": "pd", **options})
    for _ in range(60):
        x.grad = (x - 4.0 * rank).detach()
        optimizer.step()
    with optimizer.averaged():
        return float(x.detach()), float(base.state[x]["slow"])


def test_weight_like_state_is_mixed_unless_declared_absent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    together = run_ranks(looking_ahead, 2, "loopback", ({},))
    assert together[0] == together[1]
    assert together[0][0] == pytest.approx(2.0, abs=0.3)
    monkeypatch.setitem(WEIGHT_LIKE_STATE, "SlowWeights", ())
    apart = run_ranks(looking_ahead, 2, "loopback", ({},))
    assert abs(apart[0][1] - apart[1][1]) > 0.1


@pytest.mark.parametrize(
    "options", [{"algorithm": "cpd-paper"}, {"algorithm": "onebit"}, {"overlap_steps": 1}, {"outer_momentum": 0.5}]
)
def test_rounds_that_cannot_mix_weight_like_state_raise(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=f"^{next(iter(options))} must be .* with SlowWeights"):
        Decentralized(SlowWeights([nn.Parameter(torch.zeros(1))], lr=0.1), **{"algorithm": "pd", **options})


class TwoPlaces(torch.optim.SGD):
    """Evaluates elsewhere than it trains, as Schedule-Free's do."""

    mode = "none"

    def train(self) -> None:
        self.mode = "train"

    def eval(self) -> None:
        self.mode = "eval"


def test_train_and_eval_reach_the_base() -> None:
    base = TwoPlaces([nn.Parameter(torch.zeros(1))], lr=0.1)
    optimizer = Decentralized(base, algorithm="onebit")
    optimizer.train()
    assert base.mode == "train"
    optimizer.eval()
    assert base.mode == "eval"
    Decentralized(torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1), algorithm="onebit").eval()


def with_a_part_that_is_used_late(rank: int, when: int, options: dict[str, Any]) -> Tensor:
    """Worker 1 has no gradient for the second layer, and so no state, until step `when`; worker 0 until step 3."""
    with seeded(0):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    optimizer = Decentralized(
        SlowWeights(model.parameters(), lr=0.1, momentum=0.9), period=2, **{"algorithm": "pd", **options}
    )
    data = torch.Generator().manual_seed(rank)
    for step in range(12):
        optimizer.zero_grad()
        x = model[0](torch.randn(8, 4, generator=data))
        (model[1](x) if step >= (when if rank else 3) else x).square().mean().backward()
        optimizer.step()
    optimizer.consensus_()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


@pytest.mark.parametrize("when", [0, 8, 99])
@pytest.mark.parametrize("places", [(), ("slow",)])
def test_state_that_only_some_workers_have(monkeypatch: pytest.MonkeyPatch, places: tuple[str, ...], when: int) -> None:
    monkeypatch.setitem(WEIGHT_LIKE_STATE, "SlowWeights", places)
    options = {} if places else {"momentum_sync": "average"}
    first, second = run_ranks(with_a_part_that_is_used_late, 2, "loopback", (when, options), timeout=30)
    assert torch.equal(first, second)
