"""Run the reference implementation of an m/n block method, and count its steps and the values that a worker sends.

With full gradients (tau = 1), each method reduces to a classical one: IBCD and ISEGA to gradient descent, ISAGA to
SAGA, and IASGD to Nesterov's accelerated SGD.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from decent_opt.simulation import (
    IASGD,
    IBCD,
    ISAGA,
    ISEGA,
    ISGD,
    AsynchronousISGD,
    BlockSimulator,
    ErrorFeedback,
    FiniteSum,
    Logistic,
    SharedISAGA,
    arrivals,
    breast_cancer,
    coordinate_mask,
    everything,
    least_squares,
    logistic,
    one_sample,
    split,
    steps_until,
)
from decent_opt.simulation.blocks import Mask
from decent_opt.theory import (
    asynchronous_step,
    ibcd_step,
    isaga_step,
    isega_practical_step,
    nesterov_constants,
    sparsified_dissimilarity,
)

PLANTED, CANCER, SORTED = "least squares", "breast cancer", "breast cancer, sorted by label"
RIDGE, NOISY, ILL = "breast cancer, strong ridge", "noisy least squares", "ill-conditioned least squares"

DATA: dict[str, Callable[[int, int], FiniteSum]] = {
    PLANTED: lambda n, seed: least_squares(n, 512 // n, 128, seed=seed),
    CANCER: lambda n, seed: logistic(*split(*breast_cancer(), n, seed=seed), 100),
    SORTED: lambda n, seed: logistic(*split(*breast_cancer(), n, by="label", seed=seed), 100),
    RIDGE: lambda n, seed: ridge_for_samples(*split(*breast_cancer(), n, seed=seed), 50),
    NOISY: lambda n, seed: least_squares(n, 200, 30, noise=1.0, orthogonal=True, seed=seed),
    ILL: lambda n, seed: least_squares(n, 500, 20, kappa=100, seed=seed),
}
"""Maps a name to a function that builds the problem from the number of workers and a seed."""


def ridge_for_samples(features: Tensor, labels: Tensor, kappa: float) -> Logistic:
    """Build an l2-regularized logistic regression in which every sample's condition number is at most `kappa`."""
    return Logistic(features, labels, Logistic(features, labels).sample_L / (kappa - 1))


def steps_to_optimum(
    method: str, data: str, workers: int, kept: int, masks: str = "independent", seed: int = 0
) -> dict[str, Any]:
    """Count the steps until ||x - x*||^2 falls to 1e-8 of its initial value, and the values a worker has sent by then.

    Args:
        method: "IBCD", "ISEGA", "ISAGA", "ISAGA, shared data", "IASGD" or "asynchronous ISGD". In the last one, a step
            is a single worker's message, and the last worker is ten times slower than the others.
        data: A key of `DATA`.
        workers: The number of workers, n.
        kept: The number of coordinates that a worker sends per step.
        masks: "independent", or "shared" if all workers send the same coordinates.
        seed: The seed of the data and the sampling.
    """
    problem = DATA[data](workers, seed)
    d = problem.features.shape[2]
    mask: Mask = everything(d) if kept == d else coordinate_mask(workers, d, kept, masks=masks, seed=seed)  # type: ignore[arg-type]
    simulator = make_twin(method, problem, kept / d, mask, independent=masks == "independent")
    steps = steps_until(simulator, problem.optimum, below=1e-8, limit=200_000)
    if steps is None:
        raise RuntimeError(f"{method} on {data} with {kept} of {d} coordinates did not converge in 200000 steps")
    return {"steps": steps, "numbers sent": simulator.sent}


def make_twin(
    method: str, problem: FiniteSum, tau: float, mask: Mask, independent: bool = True
) -> BlockSimulator | AsynchronousISGD:
    """Create a method's reference implementation, starting at x = 0 with the step size from `theory`."""
    n, L, gradients = problem.workers, problem.L, problem.gradients
    x0 = torch.zeros(problem.features.shape[2], dtype=torch.float64)
    if method == "IBCD":
        return IBCD(x0, gradients, n, mask, lr=ibcd_step(L, n, tau) if independent else 1 / L)
    if method == "ISEGA":
        return ISEGA(x0, gradients, n, mask, tau=tau, lr=isega_practical_step(L, n, tau))
    if method == "ISAGA":
        return ISAGA(x0, problem, mask, lr=isaga_step(problem.sample_L, n, tau))
    if method == "ISAGA, shared data":
        return SharedISAGA(x0, problem, mask, lr=isaga_step(problem.sample_L, n, tau))
    if method == "asynchronous ISGD":
        order = arrivals([1.0] * (n - 1) + [10.0])
        return AsynchronousISGD(x0, gradients, n, mask, tau=tau, lr=asynchronous_step(L, n, tau), order=order)
    growth = sparsified_dissimilarity(problem.dissimilarity, n, tau)  # type: ignore[attr-defined]
    return IASGD(x0, gradients, n, mask, tau=tau, constants=nesterov_constants(problem.mean_L, problem.mu, growth))


def noise_floor(method: str, kept: int, seed: int = 0) -> dict[str, float]:
    """Measure the steady-state mean of ||x - x*||^2 with 10 workers, 10 coordinates and single-sample gradients.

    All methods use the same effective step size, lr tau = 0.01.

    Args:
        method: "ISGD" or "error feedback".
        kept: The number of coordinates that a worker sends per step.
        seed: The seed of the data and the sampling.
    """
    n = d = 10
    problem = least_squares(n, 200, d, noise=1.0, seed=seed)
    oracle = one_sample(problem, shared=True, seed=seed)
    mask = everything(d) if kept == d else coordinate_mask(n, d, kept, seed=seed)
    kind, lr = (ISGD, 0.01 * d / kept) if method == "ISGD" else (ErrorFeedback, 0.01)
    simulator, total, steps = kind(problem.optimum, oracle, n, mask, lr=lr), 0.0, 6000
    for step in range(-1000, steps):
        simulator.step()
        total += float((simulator.x - problem.optimum).square().sum()) * (step >= 0)
    return {"left": total / steps}
