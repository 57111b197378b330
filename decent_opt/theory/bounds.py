"""The convergence bounds of PD-SGDM and CPD-SGDM (Theorems 1 and 2 of arXiv 2008.10435, with rederived constants).

We assume that each f_k is L-smooth, that gradients are unbiased with variance sigma^2 and E||g||^2 <= G^2 (which also
bounds the heterogeneity), and that W is symmetric and doubly stochastic. If lr <= (1 - mu)^2 / (2 L), then over T steps

    mean E||grad f(xbar)||^2 <= 2 (1 - mu) (f(x_0) - f*) / (lr T) + lr L sigma^2 / ((1 - mu)^2 n) + L^2 C

where C bounds (1/n) sum_k E||x_k - xbar||^2 at every step:

    C = 2 lr^2 p^2 G^2 / (1 - mu)^2 * (1 + 4 / rho^2)       uncompressed parameters
    C = 2 lr^2 p^2 G^2 / (1 - mu)^2 * (1 + 8 / alpha^2)     compressed differences, with gamma and alpha of consensus.py

The bounds are loose: measured consensus errors are far smaller than the first C.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Constants:
    """The problem constants that the convergence bounds depend on.

    Attributes:
        workers: n.
        L: The smoothness constant of every f_k.
        sigma: E||g_k(x) - grad f_k(x)||^2 <= sigma^2.
        G: E||g_k(x)||^2 <= G^2 at all iterates.
        gap: f(x_0) - f*.
    """

    workers: int
    L: float
    sigma: float
    G: float
    gap: float


def largest_lr(L: float, momentum: float = 0.0) -> float:
    """Return the largest learning rate for which the bounds are proved, (1 - mu)^2 / (2 L)."""
    return (1 - momentum) ** 2 / (2 * L)


def consensus_bound(G: float, lr: float, period: int, rho: float, momentum: float = 0.0) -> float:
    """Return the bound C on the consensus error of PD-SGDM. `rho` is the spectral gap of W."""
    return 2 * (lr * period * G / (1 - momentum)) ** 2 * (1 + 4 / rho**2)


def compressed_consensus_bound(G: float, lr: float, period: int, alpha: float, momentum: float = 0.0) -> float:
    """Return the bound C on the consensus error of CPD-SGDM with `choco_gamma`. `alpha` is `choco_rate`."""
    return 2 * (lr * period * G / (1 - momentum)) ** 2 * (1 + 8 / alpha**2)


def gradient_bound(problem: Constants, lr: float, steps: int, consensus: float, momentum: float = 0.0) -> float:
    """Return the bound on the mean of E||grad f(xbar_t)||^2 over all steps. `consensus` is either algorithm's C.

    Returns infinity if `lr` exceeds `largest_lr`, where the bound is not proved.
    """
    if lr > largest_lr(problem.L, momentum):
        return float("inf")
    start = 2 * (1 - momentum) * problem.gap / (lr * steps)
    noise = lr * problem.L * problem.sigma**2 / ((1 - momentum) ** 2 * problem.workers)
    return start + noise + problem.L**2 * consensus
