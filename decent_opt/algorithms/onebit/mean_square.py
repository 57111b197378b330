"""With a common model a worker's Adam takes in an estimate of gbar^2, the square of the workers' mean gradient.

E gbar^2 = mu^2 + s^2 / n, where s^2 is the variance of one worker's gradient g. The first moment m has mu, and the
share `noise` of s^2. So in place of g^2 the second moment gets

    c m^2 + (w - c noise) g^2          w = n^-POWER,    c = min(1 - w, w / (2 noise))

which is w s^2 if gradients are noise. With many workers c is below 1: m's noise must not outweigh g^2, which alone
answers at once where gradients grow. They may grow a thousand times within a hundred steps, and a second moment that
waits for messages then lets steps become several times as long as DDP's.

The weights do not depend on g. One that points against m may tell of steps that overshoot on all workers; but the
gradients of a classifier have few directions, and do so by chance. Counting these for more held fine-tuning back.

At first nobody can tell noise from mu, so w falls from 1 in RAMP steps, and what v has taken in is weighed anew.
Without a warm-up of the learning rate it takes LONG_RAMP: gradients turn faster than m follows, and pass for noise.
Not so if the first ones are noise indeed (`first_gradients.py`).

v is changed before Adam's own step, by so much that this step ends at the estimate.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.algorithms.adam.local_correction import add_unless_
from decent_opt.algorithms.onebit.grad_noise import are_plain
from decent_opt.native import calls as native
from decent_opt.native import gpu, gpu_moments

RAMP, LONG_RAMP = 8, 24  # steps

POWER = 1.125
"""1 would be exact on average. But a worker's large gradients shorten its own steps, which are then those that count
least in the mean; with 1 runs ended as if their learning rate were lower than DDP's."""

_LEAST = 1e-37  # a float32 that no processor takes for 0; as in kernels.c
_AT_ONCE = 2**26  # elements that are changed together, which takes a copy of them


class Weights(NamedTuple):
    """v <- of_v v + of_m m^2 + of_g g^2, before Adam's step."""

    of_v: float
    of_m: float
    of_g: float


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
    return Weights(of_v, c * (anew + added), (of_g - 1) * added)


def prepare_(v: list[Tensor], m: list[Tensor], g: list[Tensor], weights: Weights, found_inf: Tensor | None) -> None:
    """Change these v, of one dtype and device, unless `found_inf` says that the step is skipped."""
    device = v[0].device
    plain = all(are_plain(tensors, device) for tensors in zip(v, m, g, strict=True))
    skipped = None if found_inf is None else (found_inf.to(device, non_blocking=True).reshape(()) != 0).float()
    if plain and device.type == "cpu" and skipped is None and native.available():
        native.add_squares_(v, m, g, weights)
        return
    # Near 0 rounding errors are not relative, so a little less is taken away.
    least = 4 * torch.finfo(v[0].dtype).eps * torch.finfo(v[0].dtype).tiny + _LEAST
    add_squares_ = gpu_moments.add_squares_ if plain and has_kernels(device) else _add_squares_
    add_squares_(v, m, g, *weights, least, skipped)


def has_kernels(device: torch.device) -> bool:
    """Triton's. The first call compiles them, and waits for the device."""
    return gpu.usable(device, _alike)


def _add_squares_(
    v: list[Tensor], m: list[Tensor], g: list[Tensor], of_v: float, of_m: float, of_g: float, least: float,
    skipped: Tensor | None,
) -> None:  # fmt: skip
    """v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0), unless `skipped`, (), is 1."""
    for some in _batches(v):
        change = list(torch._foreach_mul(g[some], of_g))
        torch._foreach_mul_(change, g[some])
        torch._foreach_add_(change, least)
        torch._foreach_clamp_max_(change, 0.0)
        torch._foreach_addcmul_(change, m[some], m[some], value=of_m)
        if of_v != 1:
            torch._foreach_add_(change, v[some], alpha=of_v - 1)
        if skipped is None:
            torch._foreach_add_(v[some], change)
        else:
            add_unless_(v[some], change, skipped)


def _alike(device: torch.device) -> bool:
    found = []
    for add_squares_ in (gpu_moments.add_squares_, _add_squares_):
        v, m, g = gpu_moments.samples(3, device)
        for skipped in (None, v[0].new_zeros(()), v[0].new_ones(())):
            add_squares_(v, m, g, 0.9, 0.3, -0.5, 0.01, skipped)
        found.append(torch.cat(v))
    return torch.allclose(found[0], found[1], atol=1e-5)


def _batches(tensors: list[Tensor]) -> Iterator[slice]:
    first = numel = 0
    for end, tensor in enumerate(tensors, 1):
        numel += tensor.numel()
        if numel >= _AT_ONCE or end == len(tensors):
            yield slice(first, end)
            first, numel = end, 0
