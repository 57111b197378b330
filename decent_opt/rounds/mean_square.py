"""With a common model a worker's Adam takes in an estimate of gbar^2, the square of the workers' mean gradient.

E gbar^2 = mu^2 + s^2 / n, where s^2 is the variance of one worker's gradient g. The first moment m has mu, and the
share `noise` of s^2. So in place of g^2 the second moment gets

    c m^2 + (w - c noise + swing) g^2          w = n^-POWER,    c = min(1 - w, w / (2 noise))

which is w s^2 if gradients are noise. With many workers c is below 1: m's noise must not outweigh g^2, which alone
answers at once where gradients grow. They may grow a thousand times within a hundred steps, and a second moment that
waits for messages then lets steps become several times as long as DDP's.

Where steps overshoot, the gradients of all workers swing together, and m has little of that. It shows in a tensor whose
g points against its m, further than by chance:

    swing = SWING (cos(g, m)^2 - CHANCE / elements),  from 0 to 1 - w;    0 if the cosine is positive

At first nobody can tell noise from mu, so w falls from 1 in RAMP steps, and what v has taken in is weighed anew.
Without a warm-up of the learning rate it takes LONG_RAMP: gradients turn faster than m follows, and pass for noise.
Not so if the first ones are noise indeed (`first_gradients.py`).

v is changed before Adam's own step, by so much that this step ends at the estimate.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.gossip.buckets import flatten
from decent_opt.native import calls as native
from decent_opt.rounds.second_moment import add_unless_

RAMP, LONG_RAMP = 8, 24  # steps
SWING, CHANCE = 4.0, 4.0

POWER = 1.125
"""1 would be exact on average. But a worker's large gradients shorten its own steps, which are then those that count
least in the mean; with 1 runs ended as if their learning rate were lower than DDP's."""

_LEAST = 1e-37  # a float32 that no processor takes for 0; as in kernels.c
_AT_ONCE = 2**26  # elements that are changed together, which takes a copy of them


class Weights(NamedTuple):
    """v <- of_v v + of_m m^2 + (of_g + of_swing min(swing, most)) g^2, before Adam's step."""

    of_v: float
    of_m: float
    of_g: float
    of_swing: float
    most: float


def share(workers: int, steps: float, ramp: int = RAMP) -> float:
    """w in the step that follows so many."""
    return float(workers ** (-POWER * min(1, steps / ramp)))


def weights(
    workers: int, steps: float, betas: tuple[float, float], pull: float, dtype: torch.dtype, ramp: int = RAMP
) -> Weights:
    """For a parameter that Adam has stepped `steps` times, once at least.

    Args:
        pull: the share of the way to the workers' mean that m goes in a step.
        dtype: of v. Adam adds again what is taken away here, and rounding must not leave less than 0.
    """
    (b1, b2), w = betas, share(workers, steps, ramp)
    of_mean, of_own = ((1 - b1) ** 2 / (1 - kept**2) for kept in (b1, b1 * (1 - pull)))
    noise = of_mean / workers + of_own * (1 - 1 / workers)
    c = min(1 - w, w / (2 * noise))
    of_g = max(w - c * noise, 4 * torch.finfo(dtype).eps)
    of_v = w / share(workers, steps - 1, ramp)
    anew = (1 - of_v) * (1 - b2**steps) / (1 - b1**steps) ** 2
    added = (1 - b2) / b2
    return Weights(of_v, c * (anew + added), (of_g - 1) * added, added, 1 - w)


def prepare_(
    v: list[Tensor], m: list[Tensor], g: list[Tensor], weights: Weights, found_inf: Tensor | None, sign: int = 1
) -> None:
    """Change these v, of one dtype and device, unless `found_inf` says that the step is skipped.

    Args:
        sign: -1 if Adam maximises, so that m is a mean of -g.
    """
    plain = v[0].device.type == "cpu" and all(map(_are_plain, zip(v, m, g, strict=True)))
    if plain and found_inf is None and native.available():
        native.add_squares_(v, m, g, (*weights, SWING, CHANCE, sign))
        return
    for some in _batches(v):
        of_g = weights.of_g + weights.of_swing * _swings(g[some], m[some], sign).clamp(0, weights.most)
        change = list(torch._foreach_mul(g[some], of_g.unbind()))
        torch._foreach_mul_(change, g[some])
        # Near 0 rounding errors are not relative, so a little less is taken away.
        torch._foreach_add_(change, 4 * torch.finfo(v[0].dtype).eps * torch.finfo(v[0].dtype).tiny + _LEAST)
        torch._foreach_clamp_max_(change, 0.0)
        torch._foreach_addcmul_(change, m[some], m[some], value=weights.of_m)
        if weights.of_v != 1:
            torch._foreach_add_(change, v[some], alpha=weights.of_v - 1)
        if found_inf is None:
            torch._foreach_add_(v[some], change)
        else:
            add_unless_(v[some], change, (found_inf.to(v[0].device, non_blocking=True).reshape(()) != 0).float())


def _swings(g: list[Tensor], m: list[Tensor], sign: int) -> Tensor:
    """(tensors,), not yet between their bounds."""
    dots = [torch.dot(one.flatten().to(other.dtype), other.flatten()) for one, other in zip(g, m, strict=True)]
    of_g, of_m = (torch.stack(torch._foreach_norm(tensors)) for tensors in (g, m))
    wide = torch.promote_types(m[0].dtype, torch.float32)
    squares = (sign * torch.stack(dots).to(wide) / of_g / of_m).nan_to_num(nan=0.0).clamp(-1, 0).square()
    torch._foreach_sub_(squares.unbind(), [CHANCE / max(1, one.numel()) for one in g])
    return SWING * squares


def _batches(tensors: list[Tensor]) -> Iterator[slice]:
    first = numel = 0
    for end, tensor in enumerate(tensors, 1):
        numel += tensor.numel()
        if numel >= _AT_ONCE or end == len(tensors):
            yield slice(first, end)
            first, numel = end, 0


def _are_plain(tensors: Sequence[Tensor]) -> bool:
    """Can compiled code work on v, m and g of a parameter?"""
    v, m, g = tensors
    alike = v.dtype == m.dtype == g.dtype == torch.float32 and v.stride() == m.stride() == g.stride()
    return alike and (g.is_contiguous() or not flatten(g)[1])
