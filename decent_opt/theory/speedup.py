"""Conditions for linear speedup, where n gossiping workers converge like one worker with n times the samples.

    speedup = SpeedUp(workers=8, rho=spectral_gap(make_topology("ring", 8)), L=1.0, sigma=1.0, zeta=0.01, gap=1.0)
    lr = speedup.lr(steps=100_000)
    period = speedup.largest_period(lr, excess=0.05)

With h = lr / (1 - mu), n workers that average exactly at every step reach E||grad f(xbar)||^2 <= h L sigma^2 / n. The
final error of PD-SGDM and CPD-SGDM is higher by at most the fraction

    excess = h L tau (1 + 2 n tau zeta^2 / sigma^2),     tau = p c + (p - 1) / 2

tau is the number of steps for which a difference between workers persists, p the period, rho the spectral gap of W, and

    c = 1 / rho - 1                 with uncompressed parameters (PD-SGDM)
    c = 1 / (gamma rho)             with compressed differences (CPD-SGDM) and order="paper"
    c = 1 / (gamma rho) - 1         with compressed differences and order="fresh"

The compressor therefore matters only through the largest gamma at which it is stable. The speedup is linear while the
excess is small. That holds beyond some number of steps T, because longer runs use a smaller lr, which minimizes

    2 (f(x_0) - f*) / (h T)  (the initial error)     +     h L sigma^2 / n  (the noise)

Derivation: worker k is about h tau (grad f - grad f_k) away from the average. If the workers' curvatures differ, by up
to L, this biases the mean gradient. Away from the optimum, the bias slows progress, which gives the first term of the
excess. At the optimum, where gradients still differ by zeta, it shifts the limit point, which gives the second. For
quadratics this is exact to first order in h L tau. If all workers average every p steps, a quadratic that is curved for
only one worker nearly attains the bound, and one that is curved for half of them attains half of it
(`tests/theory/test_speedup.py`).

sigma and zeta must refer to the same directions. If workers differ in only a few directions, use the noise in those.

`ProvedSpeedUp` derives the same conditions from the theorems in `bounds`, which hold for all smooth functions but are
far too conservative.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from dataclasses import dataclass
from math import ceil, sqrt
from typing import Literal

from decent_opt.errors import ConfigError
from decent_opt.theory.bounds import compressed_consensus_bound, consensus_bound, largest_lr

LONGEST = 2**40  # the upper limit of the search for a period


@dataclass(frozen=True, kw_only=True)
class SpeedUpConditions(ABC):
    """The base class of `SpeedUp` and `ProvedSpeedUp`, with their shared methods and problem constants.

    Attributes:
        workers: n, at least 2.
        rho: The spectral gap of W; see `topology.spectral_gap`.
        L: The smoothness constant of every f_k.
        sigma: E||g_k(x) - grad f_k(x)||^2 <= sigma^2.
        gap: f(x_0) - f*.
        momentum: mu.

    Raises:
        ConfigError: If a value is out of range.
    """

    workers: int
    rho: float
    L: float
    sigma: float
    gap: float
    momentum: float = 0.0

    def __post_init__(self) -> None:
        _check("workers", self.workers, "at least 2", self.workers >= 2)
        _check("rho", self.rho, "in (0, 1]", 0 < self.rho <= 1)
        _check("L", self.L, "positive", self.L > 0)
        _check("sigma", self.sigma, "positive", self.sigma > 0)
        _check("gap", self.gap, "positive", self.gap > 0)
        _check("momentum", self.momentum, "in [0, 1)", 0 <= self.momentum < 1)

    @abstractmethod
    def excess(self, lr: float, period: int) -> float:
        """Return the relative increase in error over exact averaging at every step. It is proportional to lr."""

    @property
    @abstractmethod
    def noise(self) -> float:
        """The noise floor with exact averaging, for lr = 1. The floor is proportional to lr."""

    def lr(self, steps: int) -> float:
        """Return the learning rate for a run of this length, which balances the initial error and the noise."""
        return min(largest_lr(self.L, self.momentum), sqrt(2 * (1 - self.momentum) * self.gap / (steps * self.noise)))

    def largest_lr(self, period: int, excess: float = 0.05) -> float:
        """Return the largest learning rate whose error is at most the fraction `excess` above exact averaging's."""
        limit, slope = largest_lr(self.L, self.momentum), self.excess(1.0, period)
        return min(limit, excess / slope) if slope else limit

    def largest_period(self, lr: float, excess: float = 0.05) -> int:
        """Return the longest period whose error is at most the fraction `excess` above exact averaging's, or 0."""
        return bisect_right(range(1, LONGEST), excess, key=lambda period: self.excess(lr, period))

    def fewest_steps(self, period: int, excess: float = 0.05) -> int:
        """Return the smallest number of steps T at which a run with the learning rate `lr(T)` has linear speedup."""
        return ceil(2 * (1 - self.momentum) * self.gap / (self.noise * self.largest_lr(period, excess) ** 2))


@dataclass(frozen=True, kw_only=True)
class SpeedUp(SpeedUpConditions):
    """The conditions for linear speedup that can be expected in practice, from the module's first-order formula.

    Attributes:
        zeta: The gradient heterogeneity at the optimum, (1/n) sum_k ||grad f_k(x*)||^2 = zeta^2.
        gamma: The consensus step size of CPD-SGDM, such as `choco_gamma(topology, delta)`, or None for PD-SGDM.
        order: The option `order` of CPD-SGDM.
    """

    zeta: float
    gamma: float | None = None
    order: Literal["paper", "fresh"] = "paper"

    def __post_init__(self) -> None:
        super().__post_init__()
        _check("zeta", self.zeta, "at least 0", self.zeta >= 0)
        _check("gamma", self.gamma, "in (0, 1] or None", self.gamma is None or 0 < self.gamma <= 1)
        _check("order", self.order, "'paper' or 'fresh'", self.order in ("paper", "fresh"))

    def lag(self, period: int) -> float:
        """Return tau, the number of steps for which a difference between workers persists."""
        copies_are_late = self.gamma is not None and self.order == "paper"
        rounds = 1 / ((self.gamma or 1) * self.rho) - (not copies_are_late)
        return period * rounds + (period - 1) / 2

    def excess(self, lr: float, period: int) -> float:
        """See `SpeedUpConditions`."""
        h, tau = lr / (1 - self.momentum), self.lag(period)
        return h * self.L * tau * (1 + 2 * self.workers * tau * (self.zeta / self.sigma) ** 2)

    @property
    def noise(self) -> float:
        """See `SpeedUpConditions`."""
        return self.L * self.sigma**2 / ((1 - self.momentum) * self.workers)


@dataclass(frozen=True, kw_only=True)
class ProvedSpeedUp(SpeedUpConditions):
    """The conditions for linear speedup that are proved, from the terms of `gradient_bound`.

    Attributes:
        G: E||g_k(x)||^2 <= G^2 at all iterates. This also bounds the heterogeneity.
        delta: The compressor's delta for CPD-SGDM with `choco_gamma`, or None for PD-SGDM.
    """

    G: float
    delta: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        _check("G", self.G, "at least sigma", self.sigma <= self.G)
        _check("delta", self.delta, "in (0, 1] or None", self.delta is None or 0 < self.delta <= 1)

    def excess(self, lr: float, period: int) -> float:
        """See `SpeedUpConditions`."""
        if self.delta is None:
            consensus = consensus_bound(self.G, lr, period, self.rho, self.momentum)
        else:
            alpha = self.rho**2 * self.delta / 82  # as in `choco_rate`
            consensus = compressed_consensus_bound(self.G, lr, period, alpha, self.momentum)
        return self.L**2 * consensus / (lr * self.noise)

    @property
    def noise(self) -> float:
        """See `SpeedUpConditions`."""
        return self.L * self.sigma**2 / ((1 - self.momentum) ** 2 * self.workers)


def _check(name: str, value: object, allowed: str, holds: bool) -> None:
    if not holds:
        raise ConfigError(f"{name} must be {allowed}, got {value!r}")
