"""IASGD: Nesterov-accelerated SGD for gradients that vanish at the optimum, and for sparsified means of them.

    w <- z - eta g(z);   v <- beta v + (1 - beta) z - gamma eta g(z);   z <- alpha v + (1 - alpha) w

    theta = sqrt(mu eta / rho):    alpha = theta / (1 + theta),   beta = 1 - theta,   gamma = 1 / sqrt(mu eta rho)

This is the accelerated SGD of Vaswani, Bach and Schmidt (2019) for a mu-strongly convex f that satisfies strong growth,
E||g||^2 <= rho ||grad f||^2. Here g is the mean of m/n blocks, as in "99% of Distributed Optimization is a Waste of
Time" (arXiv 1901.09437). The effect of sparsification on rho is given by `theory.sparsified_growth` if all workers see
all data, and by `theory.sparsified_dissimilarity` otherwise.

Acceleration helps only if strong growth holds with a small rho: the number of iterations scales with rho sqrt(L / mu),
compared with rho L / mu for plain steps. Strong growth implies that g vanishes wherever grad f does. If noise remains
at the optimum, no such rho exists, v accumulates the noise, and plain SGD does better. If the workers' data differ, rho
can be 10 to 100 even when all their gradients vanish at the same point. The theory does not predict any benefit for
deep networks.

The optimizer does not communicate. It expects gradients that are already averaged by `block_sparse_hook`, `BlockMean`
or plain DDP, which keeps all replicas identical.
"""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decent_opt._private_api import BLOCKS
from decent_opt.errors import ConfigError
from decent_opt.theory import NesterovConstants, nesterov_constants


class IASGD(torch.optim.Optimizer):
    """Accelerated SGD under strong growth. The parameters hold z, the point at which gradients are evaluated.

        optimizer = IASGD.for_smoothness(model.parameters(), L=10.0, mu=0.1, growth=2.0)

    The table shows the number of steps until ||x - x*||^2 falls to 1e-8 of its initial value (`decent-opt reproduce
    99-percent`; 20 workers, exact gradients of 500 samples each, kappa 100, growth 2.8 at tau = 1/20):

    | | all blocks sent | tau = 1/20 |
    |---|---|---|
    | without acceleration (IBCD) | 945 | 1856 |
    | IASGD | 105 | 252 |

    The speedup is about sqrt(kappa) / growth, so it vanishes when single-sample gradients have a large growth.

    From a parameter's first gradient on, `state` holds its v, with the same shape and dtype; w needs no memory. lr, mu
    and growth are options of each parameter group. Learning rate schedules are supported: the constants are recomputed
    for each lr.

    Args:
        params: As in `torch.optim.SGD`.
        lr: The step size eta, at most 1 / (growth L), where L is the smoothness constant of f.
        mu: The strong convexity constant of f.
        growth: The strong growth constant rho, at least 1.

    Raises:
        ConfigError: If an option is invalid.
    """

    def __init__(self, params: ParamsT, lr: float = 1e-3, *, mu: float, growth: float = 1.0) -> None:
        BLOCKS.check()
        super().__init__(params, {"lr": lr, "mu": mu, "growth": growth})

    @classmethod
    def for_smoothness(cls, params: ParamsT, *, L: float, mu: float, growth: float = 1.0) -> IASGD:
        """Create the optimizer with the largest lr that the theory allows, 1 / (growth L)."""
        if not isfinite(L) or mu > L:
            raise ConfigError(f"L must be finite and at least mu = {mu!r}, got {L!r}")
        return cls(params, 1 / (growth * L), mu=mu, growth=growth)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Validate and add a parameter group.

        Raises:
            ConfigError: If one of the group's options is invalid. The group is not added in that case.
        """
        _check({**self.defaults, **param_group})
        super().add_param_group(param_group)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one step and return the result of the closure, which is called once with gradients enabled."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            z = [parameter for parameter in group["params"] if parameter.grad is not None]
            g = [parameter.grad for parameter in z]
            if any(gradient.is_sparse for gradient in g):
                raise ConfigError("IASGD does not support sparse gradients. Construct the embedding with sparse=False.")
            for parameter in z:
                if "v" not in self.state[parameter]:
                    self.state[parameter]["v"] = parameter.clone(memory_format=torch.preserve_format)
            if z and float(group["lr"]):  # with lr = 0 nothing moves, and gamma would be infinite
                _step(z, g, [self.state[parameter]["v"] for parameter in z], constants_of(group))
        return loss


def constants_of(group: dict[str, Any]) -> NesterovConstants:
    """Return the Nesterov constants for a parameter group's lr, mu and growth."""
    return nesterov_constants(1 / (group["growth"] * float(group["lr"])), group["mu"], group["growth"])


def _step(z: list[Tensor], g: list[Tensor], v: list[Tensor], c: NesterovConstants) -> None:
    """Update v and z in place."""
    torch._foreach_lerp_(v, z, 1 - c.beta)
    torch._foreach_add_(v, g, alpha=-c.gamma * c.eta)
    torch._foreach_add_(z, g, alpha=-c.eta)  # z now holds w
    torch._foreach_lerp_(z, v, c.alpha)


def _check(group: dict[str, Any]) -> None:
    for name, minimum, allowed in (("lr", 0.0, ">= 0"), ("mu", 0.0, "> 0"), ("growth", 1.0, ">= 1")):
        value = group[name]
        is_number = isinstance(value, (int, float, Tensor)) and not isinstance(value, bool) and isfinite(value)
        if not is_number or value < minimum or (name == "mu" and value == 0):
            raise ConfigError(f"{name} must be a finite number {allowed}, got {value!r}")
    if group["mu"] * group["lr"] > group["growth"]:
        raise ConfigError(
            f"lr must be at most growth / mu = {group['growth'] / group['mu']:g}, got {group['lr']!r}. The step size "
            "1 / (growth L) is always within this bound."
        )
