"""The conditions of the linear speed-up, on both sides of their edges: the error times n for n = 1 .. 16 workers.

On quadratics that only one half of the workers bends. A round of the reference is then a linear map, from which the
error follows without any sampling.
"""

from __future__ import annotations

import math
from typing import Any, Literal

import pytest
import torch
from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.theory import Constants, ProvedSpeedUp, SpeedUp, consensus_bound, gradient_bound
from decent_opt.topology import make_topology, spectral_gap
from tests.reference.compressed import CompressedSimulator
from tests.reference.matrix import PeriodicSimulator
from tests.reference.rules import SGDM

SIZES = (1, 2, 4, 8, 16)
MEAN = 0.5  # curvature of f, where L = 1
ZETA = 0.03  # and sigma = 1


def speedup(n: int, graph: str = "hypercube", **options: Any) -> SpeedUp:
    constants = {"L": 1.0, "sigma": 1.0, "zeta": ZETA, "gap": 1.0, **options}
    return SpeedUp(workers=n, rho=spectral_gap(make_topology(graph, n)), **constants)


def simulator_for(
    n: int,
    gradient: Any,
    lr: float,
    period: int,
    columns: int,
    *,
    graph: str = "hypercube",
    momentum: float = 0.0,
    gamma: float | None = None,
    order: Literal["paper", "fresh"] = "paper",
    operator: Any = lambda worker, x, round: x,
) -> PeriodicSimulator:
    x0, rule, topology = torch.zeros(columns, dtype=torch.float64), SGDM(lr, momentum), make_topology(graph, n)
    if gamma is None or n == 1:
        return PeriodicSimulator(x0, gradient, rule, topology, period=period)
    return CompressedSimulator(x0, gradient, rule, topology, operator, gamma=gamma, order=order, period=period)


def quadratics(n: int, bending: int | None = None) -> tuple[Tensor, Tensor]:
    """Curvature and slope at 0 of every f_k: so many of them bend, by default half; alone, a worker has their mean."""
    if n == 1:
        return torch.tensor([MEAN]), torch.zeros(1)
    curvature = (torch.arange(n) < (n // 2 if bending is None else bending)).double()
    return curvature, ZETA * (curvature - curvature.mean()) / curvature.std(correction=0)


class Round:
    """One round as a linear map of the state s = (x_k, momenta, copies, 1), found by simulating unit states.

    M = E s s^T becomes F M F^T + Q, Q from the noise. grad f(xbar) is `seen` @ s in every step, and `fresh` noise.
    """

    def __init__(self, n: int, lr: float, period: int, bending: int | None = None, **options: Any) -> None:
        (curvature, slope), one = quadratics(n, bending), 3 * n

        def gradient(worker: int, x: Tensor, step: int) -> Tensor:
            g = curvature[worker] * x
            g[one] += slope[worker]
            g[one + 1 + (step - 1) * n + worker] += 1  # this worker's noise in this step
            return g

        simulator = simulator_for(n, gradient, lr, period, one + 1 + period * n, **options)
        units = torch.eye(one, one + 1 + period * n, dtype=torch.float64).split(n)
        simulator.X, simulator.rule.state, simulator.copies = units[0], {"m": units[1]}, units[2]
        seen = []
        for _ in range(period):
            seen.append(curvature.mean() * simulator.mean)
            simulator.step()
        after = torch.cat(
            [simulator.X, simulator.rule.state["m"], simulator.copies, torch.zeros(1, len(simulator.mean))]
        )
        after[one, one] = 1
        noise = after[:, one + 1 :]
        self.F, self.Q = after[:, : one + 1], noise @ noise.T
        self.seen, self.fresh = (part.double() for part in torch.stack(seen).split([one + 1, period * n], dim=1))

    @property
    def errors(self) -> tuple[Tensor, float]:
        """E, e: the mean of E||grad f(xbar)||^2 over the steps of a round that begins with M is tr(E M) + e."""
        return self.seen.T @ self.seen / len(self.seen), float(self.fresh.square().sum(dim=1).mean())

    def begin(self, x: float) -> Tensor:
        """M where all workers, and their copies, are at x."""
        n = len(self.F) // 3
        state = torch.cat([torch.full((n,), x), torch.zeros(n), torch.full((n,), x), torch.ones(1)]).double()
        return torch.outer(state, state)

    def in_the_end(self) -> float:
        """The error after 2^40 rounds."""
        F, Q, (E, e) = self.F, self.Q, self.errors
        for _ in range(40):
            F, Q = F @ F, F @ Q @ F.T + Q
        return float((E * (F @ self.begin(0.0) @ F.T + Q)).sum()) + e

    def on_average(self, start: float, doublings: int) -> float:
        """The mean error of the first R = 2^doublings rounds."""
        F, (E, e) = self.F, self.errors
        S, U = E, torch.zeros_like(E)  # S_R = sum_r (F^r)^T E F^r, U_R = sum_r S_r, r < R
        for k in range(doublings):
            S, U, F = S + F.T @ S @ F, U + 2**k * S + F.T @ U @ F, F @ F
        return float((S * self.begin(start)).sum() + (U * self.Q).sum()) / 2**doublings + e


def constant(products: list[float]) -> bool:
    return max(products) <= 1.05 * min(products)


CASES: dict[str, tuple[float, dict[str, Any]]] = {  # lr / (1 - momentum), and what to train with
    "PD-SGDM": (0.005, {"momentum": 0.9}),
    "PD-SGD": (0.005, {}),
    "on a ring": (3e-4, {"graph": "ring"}),
    "CPD-SGDM": (1e-3, {"gamma": 0.4, "momentum": 0.9}),
    "CPD-SGD, fresh": (1e-3, {"gamma": 0.4, "order": "fresh"}),
}


@pytest.mark.parametrize("case", CASES)
def test_up_to_the_largest_period_the_error_times_n_is_constant(case: str) -> None:
    h, options = CASES[case]
    lr = h * (1 - options.get("momentum", 0.0))
    edge = speedup(16, **options).largest_period(lr, excess=0.05)
    assert edge >= 1
    for period, holds in ((edge, True), (4 * edge, False)):
        products = [n * Round(n, lr, period, **options).in_the_end() for n in SIZES]
        assert constant(products) == holds, products


def average(n: int, doublings: int, period: int) -> float:
    """sqrt(n T) times the mean of E||grad f(xbar)||^2 over T steps, with the lr that suits T."""
    steps = period * 2**doublings
    lr = speedup(16).lr(steps) * math.sqrt(n / 16)
    return math.sqrt(n * steps) * Round(n, lr, period).on_average(math.sqrt(2 / MEAN), doublings)


def test_from_the_fewest_steps_on_n_workers_are_as_good_as_n_times_the_samples() -> None:
    edge = math.ceil(math.log2(speedup(16).fewest_steps(period=4, excess=0.05) / 4))
    assert constant([average(n, edge, 4) for n in SIZES])
    assert not constant([average(n, edge - 6, 4) for n in SIZES])


# A ring of 8: period, gamma; lr / (1 - momentum) as it is proved, by the formula, and measured.
TABLE = [
    (1, None, 3.0e-4, 1.2e-2, 3.2e-2),
    (4, None, 1.8e-5, 2.2e-3, 5.4e-3),
    (8, None, 4.6e-6, 9.0e-4, 2.2e-3),
    (16, None, 1.2e-6, 3.3e-4, 8.3e-4),
    (1, 0.4, 3.4e-10, 3.3e-3, 7.9e-3),
    (4, 0.4, 2.1e-11, 5.4e-4, 1.3e-3),
    (8, 0.4, 5.3e-12, 1.9e-4, 4.6e-4),
    (16, 0.4, 1.3e-12, 5.8e-5, 1.4e-4),
]


@pytest.mark.parametrize(("period", "gamma", "proved", "formula", "measured"), TABLE)
def test_the_limits_on_a_ring_of_8(
    period: int, gamma: float | None, proved: float, formula: float, measured: float
) -> None:
    about, delta = speedup(8, "ring", momentum=0.9, gamma=gamma), None if gamma is None else 2 / math.pi
    theorem = ProvedSpeedUp(
        workers=8, rho=about.rho, L=1, sigma=1, gap=1, momentum=0.9, G=math.hypot(1, ZETA), delta=delta
    )
    assert theorem.largest_lr(period) == pytest.approx(0.1 * proved, rel=0.05)  # two digits
    assert about.largest_lr(period) == pytest.approx(0.1 * formula, rel=0.05)
    lr = 0.1 * measured
    error = Round(8, lr, period, graph="ring", momentum=0.9, gamma=gamma).in_the_end()
    alone = MEAN * lr * 1.9 / (0.1 * (2 * 1.9 - lr * MEAN))  # one worker's error
    assert 8 * error / alone - 1 == pytest.approx(0.05, rel=0.1)


@pytest.mark.parametrize(("bending", "share"), [(1, 15 / 16), (8, 1 / 2), (15, 1 / 16)])
def test_how_much_of_the_formula_is_reached(bending: int, share: float) -> None:
    """All 16 average every 10 steps: the share of the workers that do not bend."""
    lr, mean = 1e-4, bending / 16
    error = Round(16, lr, 10, bending, graph="complete").in_the_end()
    excess = 16 * error / (mean * lr / (2 - lr * mean)) - 1
    assert excess == pytest.approx(share * speedup(16, "complete").excess(lr, 10), rel=0.03)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_sign_compression_matches_uncompressed() -> None:
    """Signs are not linear, so here noise is drawn: 1500 columns with the same law."""
    n, columns, lr = 16, 1500, 8e-3
    curvature, slope = quadratics(n)
    options: dict[str, Any] = {"gamma": 0.4, "order": "fresh"}
    assert speedup(n, **options).excess(lr, 1) < 0.05 < speedup(n, **options).excess(lr, 4) / 4
    for period, holds in ((1, True), (4, False)):
        generator = torch.Generator().manual_seed(0)

        def gradient(worker: int, x: Tensor, step: int, generator: torch.Generator = generator) -> Tensor:
            noise = torch.randn(columns, generator=generator, dtype=torch.float64)
            return curvature[worker] * x + slope[worker] + noise

        simulator = simulator_for(
            n, gradient, lr, period, columns, operator=lambda worker, x, round: x.abs().mean() * x.sign(), **options
        )
        errors = []
        for step in range(3000):
            simulator.step()
            if step >= 500:
                errors.append(float((MEAN * simulator.mean).square().mean()))
        excess = n * sum(errors) / len(errors) / (MEAN * lr / (2 - lr * MEAN)) - 1
        assert (abs(excess) < 0.05) == holds, excess


# -- the functions themselves ----------------------------------------------------------------------------------------


def test_known_values() -> None:
    about = SpeedUp(workers=4, rho=0.5, L=2.0, sigma=3.0, zeta=1.5, gap=9.0, momentum=0.5)
    assert about.lag(5) == 5 + 2
    assert about.excess(0.01, 5) == pytest.approx(0.02 * 2 * 7 * (1 + 2 * 4 * 7 / 4))
    assert about.noise == 2 * 9 / (0.5 * 4)
    assert about.lr(steps=10_000) == pytest.approx(math.sqrt(1e-4))
    late = SpeedUp(workers=4, rho=0.5, L=2.0, sigma=3.0, zeta=1.5, gap=9.0, gamma=0.25)
    assert late.lag(1) == 8
    assert SpeedUp(workers=4, rho=0.5, L=2.0, sigma=3.0, zeta=1.5, gap=9.0, gamma=0.25, order="fresh").lag(1) == 7


BOTH = [
    SpeedUp(workers=8, rho=0.2, L=2.0, sigma=3.0, zeta=0.1, gap=5.0, momentum=0.9),
    ProvedSpeedUp(workers=8, rho=0.2, L=2.0, sigma=3.0, G=4.0, gap=5.0, momentum=0.9),
    ProvedSpeedUp(workers=8, rho=0.2, L=2.0, sigma=3.0, G=4.0, gap=5.0, delta=0.5),
]


@pytest.mark.parametrize("about", BOTH, ids=["expected", "proved", "proved, compressed"])
def test_period_and_step_formulas_are_inverses(about: SpeedUp | ProvedSpeedUp) -> None:
    for period in (1, 3, 50):
        lr = about.largest_lr(period, excess=0.1)
        assert about.excess(lr, period) == pytest.approx(0.1)
        assert about.largest_period(1.0001 * lr, excess=0.1) == period - 1
        assert about.largest_period(0.9999 * lr, excess=0.1) == period
        steps = about.fewest_steps(period, excess=0.1)
        assert about.lr(steps) <= lr < 1.001 * about.lr(steps - 1)


def test_proven_bound_matches_theorem() -> None:
    """At its lr the start costs as much as the noise, and the workers' distances the given share of that."""
    about, problem = BOTH[1], Constants(workers=8, L=2.0, sigma=3.0, G=4.0, gap=5.0)
    steps = about.fewest_steps(4, excess=0.05)
    lr = about.lr(steps)
    bound = gradient_bound(problem, lr, steps, consensus_bound(4.0, lr, 4, 0.2, 0.9), 0.9)
    assert bound == pytest.approx(2.05 * lr * about.noise, rel=1e-4)


def test_exact_averages_in_every_step_cost_nothing() -> None:
    about = SpeedUp(workers=8, rho=1.0, L=2.0, sigma=3.0, zeta=1.0, gap=5.0)
    assert about.excess(0.1, 1) == 0 and about.largest_lr(1) == 1 / 4 == about.lr(steps=1)


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"workers": 1}, "workers must be at least 2, got 1"),
        ({"rho": 0}, "rho must be in (0, 1], got 0"),
        ({"momentum": 1}, "momentum must be in [0, 1), got 1"),
        ({"zeta": -1}, "zeta must be at least 0, got -1"),
        ({"gamma": 2}, "gamma must be in (0, 1] or None, got 2"),
        ({"order": "new"}, "order must be 'paper' or 'fresh', got 'new'"),
    ],
)
def test_invalid_arguments_raise(options: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError) as error:
        SpeedUp(**{"workers": 4, "rho": 0.5, "L": 1, "sigma": 1, "zeta": 1, "gap": 1, **options})
    assert str(error.value) == sentence
