"""Where CPD-SGDM settles: at the floor that gossip with the same gamma has without compression.

On quadratics of different curvature the gradient of the average is not the average of the gradients, so the distance
between the workers leaves a bias in ||grad f(xbar)||^2. That distance is set by how fast gossip is, that is, by gamma;
what the compressor loses is caught up with from round to round and leaves no trace.
"""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest
import torch
from torch import Tensor

from decent_opt.simulation import noisy_quadratics
from decent_opt.topology import make_topology
from tests.reference.compressed import CompressedSimulator
from tests.reference.matrix import PeriodicSimulator
from tests.reference.rules import SGDM
from tests.theory.operators import sign

pytestmark = pytest.mark.long


# 8 workers, d = 200, sigma = 0.5; the bias is most of the floor at gamma 0.4, and the noise at gamma 1. Spectrum
# and heterogeneity are those that give the three floors REFERENCE of the fresh order; that of the paper's follows.
@cache
def problem():
    return noisy_quadratics(8, 200, mu=0.04, geometric=True, heterogeneity=2.4, sigma=0.5)


# ||grad f(xbar)||^2 that an independent implementation reported, by gamma and order.
REFERENCE = {(0.1, "fresh"): 6.7e-3, (0.4, "fresh"): 1.1e-3, (1.0, "fresh"): 2.9e-4, (0.4, "paper"): 1.5e-3}
RING = make_topology("ring", 8)
BURN_IN, STEPS = 1500, 4500


def top_tenth(worker: int, x: Tensor, round: int) -> Tensor:
    chosen = x.abs().topk(len(x) // 10).indices
    return torch.zeros_like(x).index_copy_(0, chosen, x[chosen])


def identity(worker: int, x: Tensor, round: int) -> Tensor:
    return x


def gradient_oracle(seed: int):
    """The problem's gradients, with the noise of a step drawn for all workers at once, which is six times as fast."""
    A, pull = problem().curvature, torch.einsum("kij,kj->ki", problem().curvature, problem().centre)
    noise = torch.zeros_like(pull)

    def gradient(worker: int, x: Tensor, step: int) -> Tensor:
        if worker == 0:
            normal = np.random.default_rng((seed, step)).standard_normal(pull.shape)
            noise.copy_(torch.from_numpy(normal)).mul_(problem().sigma / pull.shape[1] ** 0.5)
        return torch.addmv(noise[worker] - pull[worker], A[worker], x)

    return gradient


@cache
def floor(operator, gamma: float, order: str | None, seed: int) -> float:
    """The tail average of ||grad f(xbar)||^2; `order` None is PD-SGDM."""
    rule, start = SGDM(0.002, momentum=0.9), problem().optimum
    if order is None:
        simulator = PeriodicSimulator(start, gradient_oracle(seed), rule, RING, period=4)
    else:
        simulator = CompressedSimulator(
            start, gradient_oracle(seed), rule, RING, operator, gamma=gamma, order=order, period=4
        )
    means = []
    for t in range(STEPS):
        simulator.step()
        if t >= BURN_IN and t % 4 == 0:
            means.append(simulator.mean)
    gradients = (torch.stack(means) - problem().optimum) @ problem().curvature.mean(dim=0)
    return float(gradients.square().sum(dim=1).mean())


# Two runs with other noise differ by 1 to 3 %, so 10 % leaves no room for chance; and it is a real test: the floor of
# gamma 0.33 is 33 % higher than that of 0.4.
@pytest.mark.parametrize("operator", [sign, top_tenth])
def test_the_floor_is_that_of_uncompressed_gossip_with_the_same_gamma(operator) -> None:
    assert floor(operator, 0.4, "paper", seed=1) == pytest.approx(floor(identity, 0.4, "paper", seed=2), rel=0.1)


@pytest.mark.parametrize(("gamma", "order"), REFERENCE)
def test_sign_settles_at_the_floor_of_its_gamma(gamma, order) -> None:
    assert floor(sign, gamma, order, seed=1) == pytest.approx(REFERENCE[gamma, order], rel=0.1)


def test_sign_with_gamma_one_in_fresh_order_reaches_the_floor_of_pd_sgdm_with_a_32nd_of_its_bits() -> None:
    assert floor(sign, 1.0, "fresh", seed=1) == pytest.approx(floor(None, 1.0, None, seed=2), rel=0.1)


def test_gamma_sets_the_floor_and_the_fresh_order_is_one_round_ahead() -> None:
    fresh, paper = floor(sign, 0.4, "fresh", seed=1), floor(sign, 0.4, "paper", seed=1)
    assert 3.5 < fresh / floor(sign, 1.0, "fresh", seed=1) < 4.7
    assert 1.05 < paper / fresh < 1.3
