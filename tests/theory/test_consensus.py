"""The provably stable consensus step size: values for a ring of 8, validation and convergence."""

from __future__ import annotations

from math import pi
from typing import Literal

import numpy as np
import pytest
import torch
from torch import Tensor

from decent_opt import ConfigError
from decent_opt.theory import choco_gamma, choco_rate, stale_gamma
from decent_opt.theory.consensus import late_gamma
from decent_opt.topology import make_topology, spectral_gap
from tests.reference.compressed import CompressedSimulator
from tests.reference.rules import SGDM
from tests.theory.operators import OPERATORS, sign

RING = make_topology("ring", 8)


@pytest.mark.parametrize(
    ("delta", "gamma", "alpha"), [(2 / pi, 0.01246, 2.96e-4), (0.1, 0.00181, 4.65e-5), (0.01, 0.00018, 4.65e-6)]
)
def test_numbers_of_a_ring_of_8(delta: float, gamma: float, alpha: float) -> None:
    for mixing in (RING, RING.matrix(0)):
        assert choco_gamma(mixing, delta) == pytest.approx(gamma, abs=6e-6)
        assert choco_rate(mixing, delta) == pytest.approx(alpha, rel=2e-3)


@pytest.mark.parametrize("name", ["ring", "star", "complete", "torus", "hypercube"])
def test_the_rate_uses_the_spectral_gap_of_the_topology(name: str) -> None:
    topology = make_topology(name, 16)
    assert choco_rate(topology, 0.1) == pytest.approx(spectral_gap(topology) ** 2 * 0.1 / 82)


def test_a_single_worker_and_a_compressor_that_loses_nothing_are_allowed() -> None:
    assert 0 < choco_gamma(make_topology("ring", 1), 0.5) < 1
    assert 0 < choco_gamma(RING, 1.0) < 1


def test_invalid_arguments_raise() -> None:
    directed = np.roll(np.eye(3), 1, axis=1) / 2 + np.eye(3) / 2
    for W, delta, text in (
        (directed, 0.5, "topology must have a symmetric"),
        (np.eye(3), 0.5, "topology must be connected"),
        (np.full((2, 2), 0.4), 0.5, "topology weights must sum to 1 .* got 0.8 in row 0 of W"),
        (make_topology("one-peer-exponential", 8), 0.5, "one-peer-exponential with 3 different matrices"),
        (make_topology("exponential", 8), 0.5, "exponential, which is directed"),
        (RING, 0.0, "delta must be .*got 0.0"),
        (RING, float("nan"), "delta must be .*got nan"),
    ):
        with pytest.raises(ConfigError, match=text):
            choco_gamma(W, delta)


# -- copies that are a round old ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "n", "gamma"),
    [("ring", 4, 1 / 2), ("ring", 8, 0.6541), ("complete", 5, 1 / 2), ("ring", 2, 1 / 2), ("ring", 1, 1)],
)
def test_stable_gamma_with_stale_copies(name: str, n: int, gamma: float) -> None:
    assert stale_gamma(make_topology(name, n)) == pytest.approx(gamma, abs=1e-4)


def distance(gamma: float, order: Literal["paper", "fresh"], momentum: float = 0.0) -> float:
    """Between 4 workers on quadratics from flat to steep, 8 local steps a round, after 500 rounds; nothing is lost."""
    torch.manual_seed(0)
    steepness, centres = torch.logspace(-2, 1, 20, dtype=torch.float64), torch.randn(4, 20, dtype=torch.float64)
    simulator = CompressedSimulator(
        torch.zeros(4, 20, dtype=torch.float64), lambda k, x, _: steepness * (x - centres[k]), SGDM(0.05, momentum),
        make_topology("ring", 4), lambda _k, x, _r: x, gamma=gamma, order=order, period=8,
    )  # fmt: skip
    for _ in range(4000):
        simulator.step()
    return float((simulator.X - simulator.X.mean(dim=0)).norm())


@pytest.mark.long
def test_stale_copies_diverge_beyond_stability_limit() -> None:
    assert distance(stale_gamma(make_topology("ring", 4)), "paper") < 10
    assert distance(0.74, "paper") < 10  # the edge is at 1 / (1 - lambda_n) = 3 / 4
    assert distance(0.78, "paper") > 1000
    assert distance(1.0, "fresh") < 10
    assert distance(0.25, "paper", momentum=0.9) < 10
    assert distance(0.5, "paper", momentum=0.9) > 1000


# -- gossip alone --------------------------------------------------------------------------------------------------


def top_tenth(worker: int, x: Tensor, round: int) -> Tensor:
    chosen = x.abs().topk(len(x) // 10).indices
    return torch.zeros_like(x).index_copy_(0, chosen, x[chosen])


def gossip(
    operator, gamma: float, order: str, dimension: int = 100, seed: int = 0, outer: float = 0
) -> CompressedSimulator:
    """8 workers with random values and copies that know nothing yet: rounds, and no local steps."""
    start = torch.from_numpy(np.random.default_rng(seed).standard_normal((8, dimension)))
    simulator = CompressedSimulator(
        start, lambda k, x, t: torch.zeros_like(x), SGDM(0.0), RING, operator, gamma=gamma, order=order, period=1,
        outer_momentum=outer,
    )  # fmt: skip
    simulator.restart(torch.zeros_like(start))
    return simulator


@pytest.mark.parametrize(("operator", "delta"), [(sign, 2 / pi), (top_tenth, 0.1)])
def test_theoretical_gamma_gives_predicted_contraction(operator, delta) -> None:
    simulator = gossip(operator, choco_gamma(RING, delta), "paper")
    simulator.step()
    rate, before = 1 - choco_rate(RING, delta), np.inf
    for _ in range(300):
        distances = (simulator.X - simulator.mean).square().sum() + (simulator.X - simulator.copies).square().sum()
        assert distances <= rate * before
        before = float(distances)
        simulator.step()


@pytest.mark.parametrize("order", ["paper", "fresh"])
@pytest.mark.long
def test_top_tenth_beyond_stability_limit_falls_for_hundreds_of_rounds_and_then_explodes(order) -> None:
    """At 0.35 on a ring of 8; the defaults' 0.15 is stable, and far faster than the theory's 0.0018."""
    errors = []
    simulator = gossip(top_tenth, 0.35, order)
    for _ in range(1600):
        simulator.step()
        errors.append(simulator.error)
    lowest = int(np.argmin(errors))
    assert 200 < lowest < 500
    assert errors[lowest] < 1e-5 * errors[0]
    assert errors[-1] > 50 * errors[0]  # by 1.5 % per round, steadily

    stable = gossip(top_tenth, 0.15, order)
    for _ in range(1600):
        stable.step()
    assert stable.error < 1e-25 * errors[0]


@pytest.mark.parametrize(
    ("name", "stable", "diverges"),
    [("sign", 1.0, 1.0), ("top 10 %", 0.3, 0.3), ("blocks 1/8", 0.2, 0.15), ("top 1 %", 0.05, None)],
)
@pytest.mark.long
def test_stability_limits_in_manual(name: str, stable: float, diverges: float | None) -> None:
    """The reference's largest stable gammas, and some that are too large with an outer momentum of 0.5."""

    def growth(gamma: float, outer: float) -> float:
        simulator, errors = gossip(OPERATORS[name], gamma, "paper", 400, outer=outer), []
        while len(errors) < 1600 and (not errors or errors[-1] < 1e6 * errors[0]):
            simulator.step()
            errors.append(simulator.error)
        return errors[-1] / errors[0]

    assert growth(stable, 0.0) < 0.1
    if diverges is not None:
        assert growth(diverges, 0.5) >= 1e6


def factors(name: str, n: int, late: float, gamma: float) -> np.ndarray:
    """What a round makes of the distance to the average, for all m and all eigenvalues but the first."""
    values = np.linalg.eigvalsh(make_topology(name, n).matrix(0))[:-1]
    m = np.linspace(0, 1, 1001)[:, None]
    return np.abs(m - gamma * (1 - values) * m ** (1 - late))


@pytest.mark.parametrize(("name", "n"), [("ring", 4), ("ring", 7), ("complete", 5), ("hypercube", 8), ("star", 6)])
def test_late_gamma_makes_the_worst_factor_smallest(name: str, n: int) -> None:
    assert late_gamma(make_topology(name, n), 1.0) == pytest.approx(stale_gamma(make_topology(name, n)))
    for late in (0.25, 0.5, 0.9, 1.0):
        best = min(factors(name, n, late, gamma).max() for gamma in np.linspace(0.01, 1, 100))
        assert factors(name, n, late, late_gamma(make_topology(name, n), late)).max() <= best + 1e-3


def test_late_gamma_of_graphs_that_change() -> None:
    topology = make_topology("one-peer-exponential", 8)
    assert late_gamma(topology, 1.0) == pytest.approx(0.5) and late_gamma(topology, 0.0) == 1.0
