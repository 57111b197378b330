"""Measure the linear speedup: with IID data, n workers on a ring have 1/n of a single worker's noise floor.

This runs the matrix-form reference implementation of PD-SGDM on noisy quadratics, whose exact gradient is known.
"""

from __future__ import annotations

from decent_opt.simulation import SGDM, PeriodicSimulator, noisy_quadratics
from decent_opt.topology import make_topology


def noise_left(workers: int, period: int, differ: float, seed: int, steps: int = 3000) -> dict[str, float]:
    """Measure the steady-state mean of ||grad f(xbar)||^2 at a constant learning rate.

    Args:
        workers: The number of workers, n.
        period: The number of steps between two syncs, p.
        differ: The heterogeneity: how far the minima of the workers' losses are from 0, and thus from each other.
        seed: The seed of the problem and its noise.
        steps: The number of steps to average over.
    """
    problem = noisy_quadratics(workers, 50, heterogeneity=differ, sigma=1.0, seed=seed)
    ring = make_topology("ring", workers)
    twin = PeriodicSimulator(problem.optimum, problem.gradient, SGDM(0.004, momentum=0.9), ring, period=period)
    total = 0.0
    for step in range(-500, steps):  # negative steps are the burn-in
        twin.step()
        total += float(problem.mean_gradient(twin.mean).square().sum()) * (step >= 0)
    return {"left": total / steps}
