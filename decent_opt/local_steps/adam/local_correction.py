"""Correct Adam's second moment on a worker that takes local steps, so that it approximates DDP's.

Under DDP, Adam divides by the square root of E gbar^2 = mu^2 + s^2 / n, where mu and s^2 are the mean and the variance
of one worker's gradient g. A worker that takes local steps has mu^2 + s^2 instead, and the average of such workers
moves up to sqrt(n) times too slowly. In place of g^2, the second moment therefore accumulates

    m^2 + (g - m)^2 / n

where m is the bias-corrected first moment, an estimate of mu. The correction is applied after Adam's own step. It needs
no communication and adds no state. `find_moments.py` locates the moments in the state of any optimizer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.local_steps.adam.detect import always_updates
from decent_opt.local_steps.adam.find_moments import SteppedParameters, moments_of


@untraced
def note_before_step(optimizer: torch.optim.Optimizer) -> str | None:
    """Record an optimizer's state immediately before a step that is followed by `correct_second_moment_`.

    This lets `correct_second_moment_` detect a skipped step and check the moments of a loaded state. Without this call,
    it assumes that a step was taken, and checks only newly created moments.

    Returns:
        The reason why the second moment of some parameters is not corrected, or None if no reason is known.
    """
    reason = None
    for group, moments in moments_of(optimizer):
        moments.before_step(optimizer.state, group)
        reason = reason or moments.left
    return reason


@untraced
@torch.no_grad()
def correct_second_moment_(optimizer: torch.optim.Optimizer, workers: float, found_inf: Tensor | None) -> None:
    """Correct the second moments in place after an Adam step on this worker's local gradients.

        v <- v + (1 - b2) (m^2 + (g - m)^2 / n - g^2)

    No other state changes, and nothing is communicated. Parameters without a gradient or without moments are skipped,
    as are moments that do not follow Adam's update rule.

    Args:
        optimizer: Any optimizer. The unscaled gradients of the step must still be in `grad`.
        workers: The number of workers that take local steps, n.
        found_inf: Nonzero if the gradients overflowed and the step was skipped. It is used without synchronizing with
            the device.
    """
    may_skip = not always_updates(optimizer)
    for group, moments in moments_of(optimizer):
        for stepped in moments.after_step(optimizer.state, group, found_inf):
            skipped = _skip_flag(found_inf, stepped.doubt, stepped.second[0].device)
            _correct_(stepped, group, workers, skipped, may_skip)


def _add_unless_(targets: list[Tensor], changes: Sequence[Tensor], skipped: Tensor) -> None:
    """Add `changes` to `targets` in place, unless `skipped` is 1.

    The changes may be non-finite when `skipped` is 1. On an accelerator, this uses the fused SGD kernel, which can skip
    its update without synchronizing with the host.
    """
    if skipped.device.type == "cpu":  # On the CPU, fused SGD leaves bfloat16 tensors unchanged.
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


def _correct_(
    stepped: SteppedParameters, group: dict[str, Any], workers: float, skipped: Tensor | None, may_skip: bool
) -> None:
    """Correct v for a batch of parameters in a few kernel launches.

    The change factors into c (m - g) (m + k g), with k = (n - 1) / (n + 1) and c = (1 - b2) (1 + 1/n).

    Args:
        may_skip: Whether the optimizer may have skipped some updates although its step counts have changed.
    """
    beta1, beta2 = map(float, group["betas"])
    root = math.sqrt((1 - beta2) * (1 + 1 / workers))  # Each of the two factors is scaled by sqrt(c).
    sign = -root if group.get("maximize") else root
    m = _unbiased(stepped, beta1, root)
    change = torch._foreach_add(m, stepped.gradients, alpha=-sign)
    torch._foreach_add_(m, stepped.gradients, alpha=sign * (workers - 1) / (workers + 1))
    torch._foreach_mul_(change, m)
    v = stepped.second
    if may_skip:
        # After a full update, the corrected v is at least v / (n + 1). Anything far below that, or NaN, reveals a skip.
        limits = torch._foreach_mul(v, 0.5 / (workers + 1) - 1)
        change = tuple(piece.where(piece >= limit, 0) for piece, limit in zip(change, limits, strict=True))
    if skipped is None:
        torch._foreach_add_(v, change)
    else:
        _add_unless_(v, change, skipped)
    if v[0].dtype.itemsize < 4:
        torch._foreach_clamp_min_(v, 0.0)  # Rounding in 16 bits can make v negative.


def _unbiased(stepped: SteppedParameters, beta1: float, factor: float) -> list[Tensor]:
    """Return the scaled, bias-corrected first moments: factor m / (1 - b1^t)."""
    first = stepped.first
    counts = stepped.counts
    if not isinstance(counts[0], Tensor):
        return list(torch._foreach_mul(first, [factor / (1 - beta1**count) for count in counts]))
    groups = stepped.equal.groups(counts)
    scales = torch._foreach_pow(beta1, [counts[equal[0]] for equal in groups])
    torch._foreach_neg_(scales)
    torch._foreach_add_(scales, 1.0)
    torch._foreach_reciprocal_(scales)
    torch._foreach_mul_(scales, factor)
    scaled: dict[int, Tensor] = {}
    for equal, scale in zip(groups, scales, strict=True):
        scaled.update(zip(equal, torch._foreach_mul([first[index] for index in equal], scale), strict=True))
    return [scaled[index] for index in range(len(first))]


def _skip_flag(found_inf: Tensor | None, doubt: Tensor | None, device: torch.device) -> Tensor | None:
    """Return a scalar that is 1 if either flag is nonzero and 0 otherwise, or None if both flags are None."""
    flags = [flag.to(device, non_blocking=True).reshape(()) != 0 for flag in (found_inf, doubt) if flag is not None]
    return torch.stack(flags).any().float() if flags else None
