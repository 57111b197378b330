"""The linear speed-up: when n workers that mix with neighbours are as good as one with n times the samples.

    speedup = SpeedUp(workers=8, rho=spectral_gap(make_topology("ring", 8)), L=1.0, sigma=1.0, zeta=0.01, gap=1.0)
    lr = speedup.lr(steps=100_000)
    period = speedup.largest_period(lr, excess=0.05)

With h = lr / (1 - mu), n workers that average exactly in every step end at E||grad f(xbar)||^2 <= h L sigma^2 / n.
PD-SGDM and CPD-SGDM end higher, by a share of at most

    excess = h L tau (1 + 2 n tau zeta^2 / sigma^2),     tau = p c + (p - 1) / 2

tau says for how many steps a difference between workers lasts; p is the period, rho the spectral gap of W, and

    c = 1 / rho - 1                 where parameters are sent (PD-SGDM)
    c = 1 / (gamma rho)             with compressed differences, in the order of the paper (CPD-SGDM)
    c = 1 / (gamma rho) - 1         ... in the fresh order

So a compressor counts by the gamma that it bears, and by nothing else. The speed-up is linear as long as the excess is
small, which it is from some number of steps T on: a longer run takes a smaller lr, the one that makes the sum of

    2 (f(x_0) - f*) / (h T),  what is left of the start,     and     h L sigma^2 / n,  the noise

smallest. Why: worker k is about h tau (grad f - grad f_k) away from the average. Where curvatures differ, by up to L,
that changes the mean gradient. Away from the optimum it weakens the pull towards it, the first term of the excess; at
the optimum, where gradients still differ by zeta, it moves the end, the second. This is exact for quadratics to the
first order in h L tau. Where all workers average every p steps, a quadratic that a single one of them bends reaches
nearly all of it, and one that half of them bend a half (`tests/theory/test_speedup.py`).

sigma and zeta are to be of the same directions. Where workers differ in a few directions only, take the noise in these.

`ProvedSpeedUp` asks the same of the theorems in `bounds`: they hold for all smooth functions, and are far too careful.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_right
from dataclasses import dataclass
from math import ceil, sqrt
from typing import Literal

from decent_opt.errors import ConfigError
from decent_opt.theory.bounds import compressed_consensus_bound, consensus_bound, largest_lr

LONGEST = 2**40  # no longer period is looked at


@dataclass(frozen=True, kw_only=True)
class SpeedUpConditions(ABC):
    """What `SpeedUp` and `ProvedSpeedUp` have in common: the answers, and most of what they depend on.

    Attributes:
        workers: n, at least 2.
        rho: the spectral gap of W, `topology.spectral_gap`.
        L: smoothness of every f_k.
        sigma: E||g_k(x) - grad f_k(x)||^2 <= sigma^2.
        gap: f(x_0) - f*.
        momentum: mu.

    Raises:
        ConfigError: a number that is not allowed.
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
        """By what share the error is above that of exact averages in every step. Proportional to lr."""

    @property
    @abstractmethod
    def noise(self) -> float:
        """The error with exact averages, for lr = 1. Proportional to lr as well."""

    def lr(self, steps: int) -> float:
        """The learning rate that suits so many steps: it makes the start's and the noise's part of the error equal."""
        return min(largest_lr(self.L, self.momentum), sqrt(2 * (1 - self.momentum) * self.gap / (steps * self.noise)))

    def largest_lr(self, period: int, excess: float = 0.05) -> float:
        """Up to here the error is at most this share above that of exact averages."""
        limit, slope = largest_lr(self.L, self.momentum), self.excess(1.0, period)
        return min(limit, excess / slope) if slope else limit

    def largest_period(self, lr: float, excess: float = 0.05) -> int:
        """Up to here the error is at most this share above that of exact averages; 0 if it always is."""
        return bisect_right(range(1, LONGEST), excess, key=lambda period: self.excess(lr, period))

    def fewest_steps(self, period: int, excess: float = 0.05) -> int:
        """T: runs of so many steps or more, with the `lr` that suits them, have the linear speed-up."""
        return ceil(2 * (1 - self.momentum) * self.gap / (self.noise * self.largest_lr(period, excess) ** 2))


@dataclass(frozen=True, kw_only=True)
class SpeedUp(SpeedUpConditions):
    """What is to be expected: the formula of the module.

    Attributes:
        zeta: how much the workers' gradients differ at the optimum, (1/n) sum_k ||grad f_k(x*)||^2 = zeta^2.
        gamma: the consensus step size of CPD-SGDM, such as `choco_gamma(topology, delta)`; None: PD-SGDM.
        order: of CPD-SGDM.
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
        """tau: for how many steps a difference between workers lasts."""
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
    """What is proved: the terms of `gradient_bound`.

    Attributes:
        G: E||g_k(x)||^2 <= G^2 wherever the workers go, which hides how much they differ.
        delta: of the compressor, for CPD-SGDM with the gamma of `choco_gamma`; None: PD-SGDM.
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
