"""Proximal steps for any torch optimizer, for penalties and constraints that have no useful gradient.

    proximal(optimizer, L1(1e-3))         # after every subsequent step:  x <- prox_{lr R}(x)

    prox_{lr R}(y) = argmin_x R(x) + ||x - y||^2 / (2 lr)           lr is that of the parameter's group

With plain SGD this is the proximal gradient method for f + R. The same holds for every method whose step is
x <- x - lr g, where g estimates grad f. For example, `BlockMean` with control variates and SGD gives ISEGA with a prox
("99% of Distributed Optimization is a Waste of Time", arXiv 1901.09437). At any step size, an L1 penalty produces exact
zeros and a box constraint holds exactly.

With other optimizers, the effect is as follows:

* torch's SGD with momentum mu and no dampening: a constant gradient moves x by lr g / (1 - mu) per step, so R is
  effectively scaled by 1 - mu. To compensate, multiply the weight of `L1` or `L2` by 1 / (1 - mu). The iterates are not
  those of accelerated methods.
* Adam and similar optimizers: the step is lr m / sqrt(v), while the prox uses the Euclidean metric. R is therefore
  weighed against the normalized gradient rather than against f, and `L2` acts as the decoupled weight decay of AdamW,
  lr weight x. A box constraint still holds.
* `Decentralized`: the prox runs once after each step, following the gossip round if the step has one.
* `IASGD`: its theory does not cover a regularizer.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from decent_opt.errors import ConfigError


class Regularizer(Protocol):
    """A convex function R, which may take infinite values, represented by its proximal operator."""

    def prox_(self, tensors: list[Tensor], lr: float) -> None:
        """Overwrite each tensor y with prox_{lr R}(y)."""
        ...


@dataclass(frozen=True)
class L1:
    """The L1 penalty R(x) = weight ||x||_1, whose prox shrinks |y| by lr weight, but not below 0.

    Raises:
        ConfigError: If `weight` is not a finite, non-negative number.
    """

    weight: float

    def __post_init__(self) -> None:
        _check_weight("L1", self.weight)

    def prox_(self, tensors: list[Tensor], lr: float) -> None:
        """Apply soft thresholding to the tensors in place."""
        threshold = lr * self.weight
        for tensor in tensors:
            tensor.sub_(tensor.clamp(-threshold, threshold))


@dataclass(frozen=True)
class L2:
    """The L2 penalty R(x) = weight/2 ||x||^2, whose prox is y / (1 + lr weight).

    Raises:
        ConfigError: If `weight` is not a finite, non-negative number.
    """

    weight: float

    def __post_init__(self) -> None:
        _check_weight("L2", self.weight)

    def prox_(self, tensors: list[Tensor], lr: float) -> None:
        """Divide the tensors by 1 + lr weight in place."""
        torch._foreach_div_(tensors, 1 + lr * self.weight)


@dataclass(frozen=True)
class Box:
    """The box constraint low <= x <= high on every coordinate, whose prox clamps regardless of lr.

    R(x) is 0 inside the box and infinite outside it.

    Raises:
        ConfigError: If low <= high does not hold.
    """

    low: float = 0.0
    high: float = float("inf")

    def __post_init__(self) -> None:
        if not self.low <= self.high:
            raise ConfigError(f"Box must have low <= high, got {self.low!r} and {self.high!r}")

    def prox_(self, tensors: list[Tensor], lr: float) -> None:
        """Clamp the tensors to [low, high] in place."""
        for tensor in tensors:
            tensor.clamp_(self.low, self.high)


def proximal(
    optimizer: torch.optim.Optimizer, regularizer: Regularizer, params: Iterable[Tensor] | None = None
) -> RemovableHandle:
    """Register a hook that ends every step of an optimizer with x <- prox_{lr R}(x).

        handle = proximal(optimizer, L1(0.01))

    As a step hook, it also runs when the optimizer skips its own update, for example on an overflow. Like all torch
    hooks, it is not carried over to copied or unpickled optimizers and must be registered again.

    Multiple regularizers are applied in the order of registration. Applying L1 before L2, and either of them before a
    box, gives the prox of their sum.

    Args:
        optimizer: Any torch optimizer. The module docstring describes the effect with each kind.
        regularizer: The function R: `L1`, `L2`, `Box` or a custom `Regularizer`.
        params: The parameters that R applies to. Defaults to all parameters of the optimizer. As in the optimizer's
            step, parameters without a gradient are skipped.

    Returns:
        A handle whose `remove()` method removes the hook.

    Raises:
        ConfigError: If a tensor in `params` is not a parameter of the optimizer.
    """
    param_ids = None if params is None else {id(parameter) for parameter in params}
    if param_ids is not None and not param_ids <= {id(p) for group in optimizer.param_groups for p in group["params"]}:
        raise ConfigError("params must be parameters of the optimizer, got another tensor")

    @torch.no_grad()
    def after_step(stepped: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        for group in stepped.param_groups:
            selected = [p for p in group["params"] if p.grad is not None and (param_ids is None or id(p) in param_ids)]
            if selected:
                regularizer.prox_(selected, float(group["lr"]))

    return optimizer.register_step_post_hook(after_step)


def _check_weight(name: str, weight: float) -> None:
    if isinstance(weight, bool) or not isinstance(weight, (int, float)) or not 0 <= weight < float("inf"):
        raise ConfigError(f"{name} weight must be a finite non-negative number, got {weight!r}")
