"""Clip a worker's gradient by an estimate of the mean gradient's norm, which is the norm that DDP clips by.

The estimate needs no communication between workers. A local gradient has n times the variance of the mean, so its own
norm would trigger clipping where DDP's does not. Batches with large gradients would then count for less, and Adam's
steps would not grow with the gradients.

The component that all workers' gradients share lies along a momentum m: Adam's first moment, which is nearly equal on
all workers (`algorithms/onebit/first_moment.py`), or SGD's momentum. The rest is treated as noise, tensor by tensor:

    noise = sum ||g||^2 - <g, m>^2 / ||m||^2
    e^2   = ||g||^2 - (1 - 1/n) (1 - DOUBT^t) noise                  between ||g||^2 / n and ||g||^2
    norm <- min(norm + SMOOTHING (e - norm),  MAX_RATIO e);    e itself in the first steps, and if e > SPIKE norm

Early in training, gradients change direction faster than m follows, so the estimate starts at the local norm. The last
line smooths it. DDP scales all batches of a step by one factor, so hard batches keep their weight; here a worker's
earlier batches stand in for those of the other workers. A spike is not smoothed, because it may occur on all workers,
and then averaging would not reduce it.

`Algorithm.shared_momentum` chooses m, or decides that the local norm is used. It does the latter for SGD with few
workers: steps that overshoot on all workers also look like noise, and SGD has no second moment to shorten them. With
few workers, whose local norms are at most twice the mean's, that cost more than the estimate gained.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from functools import reduce
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import utils
from torch.nn.utils import clip_grads_with_norm_, get_total_norm

from decent_opt._compile import untraced
from decent_opt.algorithms.base import Algorithm, SharedMomentum
from decent_opt.algorithms.onebit.first_moment import is_like
from decent_opt.algorithms.onebit.grad_noise import products
from decent_opt.state.moves import follow_aliases
from decent_opt.state.optimizer_state import NORM
from decent_opt.state.param_groups import STEP
from decent_opt.state.sharding import ShardedState
from decent_opt.worker.local_step import LocalStep

FIRST_STEPS = 32  # steps without smoothing, because early gradients turn faster than m follows
DOUBT = 0.95  # a fraction DOUBT^t of the noise is kept, so the local norm counts until m has caught up
SPIKE = 3.0  # a jump by more than this factor is not smoothed: it may be on all workers, and so in their mean
SMOOTHING = 1 / 4  # the weight of the newest estimate; earlier batches stand in for those of the other workers
MAX_RATIO = 2  # caps the smoothed norm at this multiple of the estimate, so that it falls quickly after a spike

_torch_clip_grad_norm_ = utils.clip_grad_norm_  # saved here because `decent_opt.run` patches it


class LocalWorker(Protocol):
    """The parts of a `Worker` that clipping reads."""

    algorithm: Algorithm
    local_step: LocalStep
    sharded_state: ShardedState | None


def estimates_mean(rounds: LocalWorker, parameters: Iterable[Tensor]) -> bool:
    """Return whether any of these parameters is clipped by the estimated norm of the mean gradient.

    The result is the same on all ranks of a replica.
    """
    momentum = _shared_momentum(rounds)
    return momentum is not None and bool(_corrected_parameters(rounds, momentum, parameters))


@untraced
@torch.no_grad()
def clip_grad_norm_(
    rounds: LocalWorker,
    parameters: Tensor | Iterable[Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    """Clip gradients in place by the estimated norm of the mean gradient, or by the local norm if there is no estimate.

    The other arguments are those of `torch.nn.utils.clip_grad_norm_`. Collective among the shards of a replica.

    Returns:
        The norm that was compared with `max_norm`. An estimate is always a plain tensor, not a DTensor.
    """
    parameters = listed(parameters)
    by_mesh = defaultdict[object, list[Any]](list)
    for parameter in parameters:
        if parameter.grad is not None:  # torch accepts DTensors of only one mesh per call
            by_mesh[getattr(parameter, "device_mesh", None)].append(parameter)
    momentum = _shared_momentum(rounds) if float(norm_type) == 2 and by_mesh else None
    corrected = {} if momentum is None else _corrected_parameters(rounds, momentum, parameters)
    if momentum is None or not corrected:
        return _torch_clip_grad_norm_(parameters, max_norm, norm_type, error_if_nonfinite, foreach)

    # Estimate the norm of the mean gradient.
    follow_aliases(rounds.algorithm.optimizer)
    noise_share, squares = _share_of_noise(rounds, momentum.key, parameters, corrected)
    is_whole = rounds.algorithm.transports.shards is None and rounds.sharded_state is None and by_mesh.keys() == {None}
    if is_whole and not squares.is_cpu and not error_if_nonfinite:  # this saves a pass over the gradients
        local_norm = squares.sqrt()
    else:
        gradients = ([p.grad for p in on_mesh] for on_mesh in by_mesh.values())
        norms = [get_total_norm(on_mesh, 2, error_if_nonfinite, foreach) for on_mesh in gradients]
        full_norms = (part.full_tensor() if hasattr(part, "full_tensor") else part for part in norms)
        local_norm = reduce(torch.hypot, (part.float() for part in full_norms))
    averaged_away = (1 - 1 / rounds.local_step.workers()) * (1 - DOUBT ** rounds.algorithm.group[STEP])
    norm: Tensor = local_norm * (1 - averaged_away * noise_share.to(local_norm.device)).sqrt()

    state = rounds.algorithm.optimizer.state
    # With an infinite `max_norm` the caller only queries the norm, so the running norm is not updated.
    if rounds.algorithm.group[STEP] >= FIRST_STEPS and max_norm < math.inf:
        with_momentum = (state[p] for p in corrected.values() if momentum.key in state.get(p, {}))
        if (entries := next(with_momentum, None)) is not None:
            norm = _smoothed(norm, entries)
        if rounds.sharded_state is not None:  # a rank that owns none of these parameters has no running norm
            rounds.sharded_state.take_from_keeper_(norm, next(iter(corrected.values())))

    for on_mesh in by_mesh.values():
        clip_grads_with_norm_(on_mesh, max_norm, norm, foreach)
    return norm


def listed(parameters: Tensor | Iterable[Tensor]) -> list[Tensor]:
    """Return a single tensor or an iterable of tensors as a list."""
    return [parameters] if isinstance(parameters, Tensor) else list(parameters)


def _shared_momentum(rounds: LocalWorker) -> SharedMomentum | None:
    """Return the momentum m, or None if the next step is clipped by the local norm."""
    workers = rounds.local_step.workers()
    if workers == 1 or rounds.local_step.averages_gradients:
        return None
    return rounds.algorithm.shared_momentum(workers)


def _corrected_parameters(
    rounds: LocalWorker, momentum: SharedMomentum, parameters: Iterable[Tensor]
) -> dict[int, Tensor]:
    """Return those of the parameters that get a momentum correction.

    The result maps a parameter's id to the tensor that the optimizer updates for it, which under FSDP2 is a shard.
    """
    replica = rounds.algorithm.replica
    wanted = set(map(id, parameters))
    mixed = set(map(id, replica.mixed.values()))
    if rounds.sharded_state is not None:  # all ranks of the host must get the same result
        mixed = {id(p) for p in replica.parameters().values() if replica.is_stepped(p)}
    stepped = (p for group in momentum.groups for p in group["params"] if id(p) in mixed)
    return {key: p for p in stepped if (key := id(getattr(p, "whole", p))) in wanted}


def _smoothed(estimate: Tensor, entries: dict[str, Any]) -> Tensor:
    """Smooth the estimate over steps, as in the module docstring. An overflow is returned but not stored."""
    last = entries.get(NORM, estimate).to(estimate)
    norm = torch.where(estimate > SPIKE * last, estimate, last.lerp(estimate, SMOOTHING).minimum(MAX_RATIO * estimate))
    entries[NORM] = torch.where(norm.isfinite(), norm, last.nan_to_num(nan=0.0, posinf=0.0))
    return norm


def _share_of_noise(
    rounds: LocalWorker, key: str, parameters: list[Tensor], corrected: dict[int, Tensor]
) -> tuple[Tensor, Tensor]:
    """Return noise / ||g||^2, which is in [0, 1], and ||g||^2 averaged over the shards, without a host sync."""
    device = rounds.algorithm.replica.device
    gradients = []
    moments = []
    others = []
    for parameter in parameters:
        stepped = corrected.get(id(parameter), parameter)
        if (gradient := stepped.grad) is None or not rounds.algorithm.replica.keeps(parameter):
            continue
        moment = rounds.algorithm.optimizer.state.get(stepped, {}).get(key)
        if id(parameter) in corrected and is_like(moment, gradient):
            gradients.append(gradient)
            moments.append(moment)
        else:
            others.append(gradient.to_local() if hasattr(gradient, "to_local") else gradient)

    noise = torch.zeros((), device=device)
    norms = [torch.stack([norm.to(device) for norm in torch._foreach_norm(others or [noise])])]
    if gradients:
        dots, grad_norms, momentum_norms = products(gradients, moments, device)
        noise = (grad_norms.square() - (dots / momentum_norms).square()).nan_to_num(nan=0.0).clamp(min=0).sum()
        norms.append(grad_norms)
    sums = torch.stack([noise.float(), torch.cat([part.float() for part in norms]).square().sum()])
    if (shards := rounds.algorithm.transports.shards) is not None:
        shards.average_([sums])
    return (sums[0] / sums[1]).nan_to_num(nan=0.0).clamp(max=1), sums[1]
