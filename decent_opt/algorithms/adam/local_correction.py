"""Adam's second moment on a worker that steps alone: what it would be under DDP.

DDP's Adam divides by the root of E gbar^2 = mu^2 + s^2 / n, where s^2 is the variance of one worker's gradient. A
worker that steps alone has mu^2 + s^2, and the average of such workers moves up to sqrt(n) times too slowly. So its
second moment gets, in place of g^2,

    m^2 + (g - m)^2 / n        m: the first moment, an estimate of mu

by a correction after Adam's own step. This sends nothing and adds no state. `moments.py` finds the moments in the state
of any optimizer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.algorithms.adam.find_moments import SteppedParameters, moments_of


@untraced
def note_before_step(optimizer: torch.optim.Optimizer, corrects: bool = True) -> str | None:
    """Call it right before a step that is followed by `correct_second_moment_`.

    That can then notice that the optimizer has skipped the step, and check the moments of a loaded state. Without this
    call it assumes that a step was taken, and checks only moments that begin.

    Args:
        corrects: does that call follow? Otherwise the step is noted only while moments have to be checked.

    Returns:
        Why the second moment of some parameters is not corrected; None if no reason is known.
    """
    left = None
    for group, moments in moments_of(optimizer):
        if corrects or moments.checks:
            moments.before_step(optimizer.state, group)
        left = left or moments.left
    return left


@untraced
@torch.no_grad()
def correct_second_moment_(optimizer: torch.optim.Optimizer, workers: int, found_inf: Tensor | None) -> None:
    """v <- v + (1 - b2) (m^2 + (g - m)^2 / n - g^2), after a step of Adam on this worker's own gradients.

    Nothing else changes, and nothing is sent. Parameters without a gradient or without moments are left out, as are
    moments that do not follow Adam's rule.

    Args:
        optimizer: any, with the gradients of the step still in `grad`, unscaled.
        workers: n, the number of workers that take steps of their own.
        found_inf: not 0 if the gradients have overflowed, so that the step was none; the host does not wait for it.
    """
    for group, moments in moments_of(optimizer):
        for stepped in moments.after_step(optimizer.state, group, found_inf):
            _correct_(stepped, group, workers, _either(found_inf, stepped.doubt, stepped.second[0].device))


def _correct_(stepped: SteppedParameters, group: dict[str, Any], workers: int, skipped: Tensor | None) -> None:
    """Correct v in a few kernels for all parameters.

    The change is a product, c (m - g) (m + k g) with k = (n - 1) / (n + 1) and c = (1 - b2) (1 + 1/n).
    """
    beta1, beta2 = map(float, group["betas"])
    root = math.sqrt((1 - beta2) * (1 + 1 / workers))  # of c, half of which is in each factor
    sign = -root if group.get("maximize") else root
    m = _unbiased(stepped, beta1, root)
    change = torch._foreach_add(m, stepped.gradients, alpha=-sign)
    torch._foreach_add_(m, stepped.gradients, alpha=sign * (workers - 1) / (workers + 1))
    torch._foreach_mul_(change, m)
    v = stepped.second
    if skipped is None:
        torch._foreach_add_(v, change)
    else:
        add_unless_(v, change, skipped)
    if v[0].dtype.itemsize < 4:
        torch._foreach_clamp_min_(v, 0.0)  # rounding


def _unbiased(stepped: SteppedParameters, beta1: float, factor: float) -> list[Tensor]:
    """factor m / (1 - b1^t)"""
    first, counts = stepped.first, stepped.counts
    if not isinstance(counts[0], Tensor):
        return list(torch._foreach_mul(first, [factor / (1 - beta1**count) for count in counts]))
    groups = stepped.equal.groups(counts)
    scales = torch._foreach_pow(beta1, [counts[equal[0]] for equal in groups])
    torch._foreach_neg_(scales)
    torch._foreach_add_(scales, 1.0)
    torch._foreach_reciprocal_(scales)
    torch._foreach_mul_(scales, factor)
    found: dict[int, Tensor] = {}
    for equal, scale in zip(groups, scales, strict=True):
        found.update(zip(equal, torch._foreach_mul([first[index] for index in equal], scale), strict=True))
    return [found[index] for index in range(len(first))]


def _either(found_inf: Tensor | None, doubt: Tensor | None, device: torch.device) -> Tensor | None:
    """1 if either is not 0, else 0; None if there is neither."""
    flags = [flag.to(device, non_blocking=True).reshape(()) != 0 for flag in (found_inf, doubt) if flag is not None]
    return torch.stack(flags).any().float() if flags else None


def add_unless_(targets: list[Tensor], changes: Sequence[Tensor], skipped: Tensor) -> None:
    """x <- x + change unless `skipped` is 1, when a change may not be finite: fused SGD then skips its step."""
    if skipped.device.type == "cpu":  # where fused SGD leaves bfloat16 as it is
        if not skipped:
            torch._foreach_add_(targets, list(changes))
        return
    torch._fused_sgd_(
        targets,
        [change.to(target.dtype) for target, change in zip(targets, changes, strict=True)],
        [],
        weight_decay=0.0,
        momentum=0.0,
        lr=-1.0,
        dampening=0.0,
        nesterov=False,
        maximize=False,
        is_first_step=False,
        found_inf=skipped,
    )
