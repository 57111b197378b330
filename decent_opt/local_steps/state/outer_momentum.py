"""Outer momentum: slow momentum on top of gossip, with no extra communication.

After mixing, per parameter:   d = x_prev - x_mixed;   v <- beta v + d;   x <- x_mixed - beta v;   x_prev <- x

x_prev is the parameter after the previous round, so d is the change caused by p local steps and the mixing. This is
SlowMo (Wang et al. 2020) with one gossip round in place of the exact average. The state is set to v = 0 and x_prev = x
at the start, and again at the end of the warm-up. Both have at least float32 precision because they accumulate small
differences.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from decent_opt.local_steps.state.replica import OWN_PREFIX

X_PREV = OWN_PREFIX + "x_prev"
VELOCITY = OWN_PREFIX + "outer_momentum"


def create(entries: dict[str, Any], parameter: Tensor) -> None:
    """Add the outer momentum entries to a parameter's state: v = 0 and x_prev = x."""
    compute_dtype = torch.promote_types(parameter.dtype, torch.float32)
    entries[X_PREV] = parameter.detach().to(compute_dtype, copy=True)
    entries[VELOCITY] = torch.zeros_like(parameter, dtype=compute_dtype)


def restart(optimizer: torch.optim.Optimizer, parameters: Iterable[Tensor]) -> None:
    """Reset the outer momentum of the given parameters: v <- 0 and x_prev <- x."""
    for parameter in parameters:
        entries = optimizer.state[parameter]
        entries[X_PREV].copy_(parameter.detach())
        entries[VELOCITY].zero_()


def apply_(entries: dict[str, Any], parameter: Tensor, beta: float, remainder: Tensor | None) -> None:
    """Apply one outer momentum step to a parameter that has just been mixed.

    If the parameter has a remainder, its value is x + remainder.
    """
    x = parameter.detach()
    x_prev = entries[X_PREV]
    v = entries[VELOCITY]
    value = x.to(x_prev.dtype, copy=True)
    if remainder is not None:
        value.add_(remainder)
    v.mul_(beta).add_(x_prev).sub_(value)
    value.sub_(v, alpha=beta)
    x.copy_(value)
    x_prev.copy_(value)
    if remainder is not None:
        torch.sub(value, x, out=remainder)
