"""The linear speed-up: n workers on a ring leave 1/n of one worker's noise, if their data are alike.

The matrix twin of PD-SGDM, on noisy quadratics: there the exact gradient is known.
"""

from __future__ import annotations

from decent_opt.simulation import SGDM, PeriodicSimulator, noisy_quadratics
from decent_opt.topology import make_topology


def noise_left(workers: int, period: int, differ: float, seed: int, steps: int = 3000) -> dict[str, float]:
    """Mean of ||grad f(xbar)||^2 around the optimum, at a learning rate that stays the same.

    Args:
        workers: n.
        period: p.
        differ: how far the minima of the workers' losses are from 0, and so from each other.
        seed: of the problem and its noise.
        steps: that are counted.
    """
    problem = noisy_quadratics(workers, 50, heterogeneity=differ, sigma=1.0, seed=seed)
    ring = make_topology("ring", workers)
    twin = PeriodicSimulator(problem.optimum, problem.gradient, SGDM(0.004, momentum=0.9), ring, period=period)
    total = 0.0
    for step in range(-500, steps):  # the first ones settle
        twin.step()
        total += float(problem.mean_gradient(twin.mean).square().sum()) * (step >= 0)
    return {"left": total / steps}
