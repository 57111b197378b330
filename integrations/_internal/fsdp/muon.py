"""Run torch's Muon on shards, gathering a full matrix only for the orthogonalization.

    m <- m + (1 - mu) (g - m);   u = g + mu (m - g), or m without Nesterov      on this rank's shard
    O  = NewtonSchulz(u)                                                        on one rank (`whole_matrices.py`)
    x <- (1 - lr wd) x - lr' O                                                  on this rank's shard

torch itself would multiply DTensors, so that every product of the iteration communicates, even between replicas.
u and O are sent in bfloat16, in which torch computes them anyway, so the result matches that of an unsharded model.
The parameters are DTensors with the quantized all-reduce, and `Shard`s with local steps.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import lru_cache, partial, wraps
from types import MethodType
from typing import Any, cast
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._patching import once, patch
from decent_opt._private_api import FSDP_MUON
from decent_opt._warnings import warn_for_job
from decent_opt.errors import ConfigError
from decent_opt.exchange.attachment import Attachment
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters
from decent_opt.integrations._internal.fsdp.private_api import FSDPParam
from decent_opt.integrations._internal.fsdp.shards import Shard
from decent_opt.integrations._internal.fsdp.whole_matrices import map_whole_matrices

logger = logging.getLogger(__name__)

# Each has the attribute `decent_collectives` unless it is paused. A table's values would keep their parameters alive.
_parameters: WeakSet[FSDPParam] = WeakSet()


def is_torchs_muon(optimizer: object) -> bool:
    """Return whether an optimizer is a `torch.optim.Muon`, which torch 2.8 does not have."""
    return isinstance(optimizer, getattr(torch.optim, "Muon", ()))


def adapt_muon(model: nn.Module, attachment: Attachment, compresses_shards: bool) -> None:
    """Apply the patch to a model's DTensors, in present and future optimizers. This does not communicate."""
    if not hasattr(torch.optim, "Muon"):
        return
    parameters = fsdp_parameters(fsdp_groups(model))
    is_inside_host = compresses_shards and not attachment.has_collectives
    # With unequal hosts, a tensor-parallel peer's shard group may span hosts although this rank's does not.
    meshes = (cast(DTensor, parameter.sharded_param).device_mesh for parameter in parameters)
    has_other_groups = any(max(mesh.shape) < mesh.size() for mesh in meshes)
    if is_inside_host and not has_other_groups:
        return
    for parameter in parameters:
        attachment.replacements.set(parameter, decent_collectives=attachment.sharded if compresses_shards else None)
        _parameters.add(parameter)
    try:
        FSDP_MUON.check()
    except ConfigError as error:  # The script may not even use Muon.
        warn_for_job(logger, "%s Until then, torch's Muon runs unchanged.", error)
    else:
        patch_muon()


def orthogonalize_whole(muon: Optimizer) -> None:
    """Prepare a Muon of `Shard`s for local steps. Its step is collective among the ranks of a replica."""
    FSDP_MUON.check()
    patch_muon()
    vars(muon).update(sit_out=MethodType(_sit_out, muon))


@once
def patch_muon() -> None:
    """Take over the arithmetic for `Shard`s and adapted models. The optimizer still creates its own state."""
    from torch.optim._muon import _single_tensor_muon as original

    @untraced
    @wraps(original)
    def step(params: list[Tensor], grads: list[Tensor], momenta: list[Tensor], **options: Any) -> None:
        # Looked up in every step, because loading a model may replace its DTensors.
        active: list[Any] = [parameter for parameter in _parameters if hasattr(parameter, "decent_collectives")]
        attached = {id(parameter.sharded_param): parameter.decent_collectives for parameter in active}
        by_model: dict[ShardedCollectives | None, dict[int, Tensor]] = {}
        for index, parameter in enumerate(params):
            if isinstance(parameter, Shard) or id(parameter) in attached:
                by_model.setdefault(attached.get(id(parameter)), {})[index] = parameter
            else:
                original([parameter], [grads[index]], [momenta[index]], **options)
        for sharded, parameters in by_model.items():
            _step(parameters, grads, momenta, options, sharded)
            if sharded is not None:
                sharded.count_muon_step(bits=16, supports_replicas=True)

    patch("torch.optim._muon", _single_tensor_muon=step)


def _step(
    parameters: Mapping[int, Any],
    gradients: list[Tensor],
    momenta: list[Tensor],
    options: Mapping[str, Any],
    sharded: ShardedCollectives | None,
) -> None:
    from torch.optim._muon import _adjust_lr

    wholes = {index: p.whole if isinstance(p, Shard) else p for index, p in parameters.items()}
    if wrong := [tuple(whole.shape) for whole in wholes.values() if whole.ndim != 2]:
        raise ValueError(f"Muon's parameters must be matrices, got one of shape {wrong[0]}.")
    lr = float(options["lr"])
    mu = options["momentum"]
    orthogonalize = _newton_schulz(options)
    # This call also raises for invalid options on ranks that own no matrix.
    changes_input = _changes_its_input(tuple(options["ns_coefficients"]), options["ns_steps"], options["eps"])
    normalizes_momentum = changes_input and not options["nesterov"]

    def update_of(index: int) -> Tensor:
        momentum = momenta[index].lerp_(gradients[index], 1 - mu)
        update = gradients[index].lerp(momentum, mu) if options["nesterov"] else momentum
        return _local(update, wholes[index]).bfloat16()

    for index, update in map_whole_matrices(orthogonalize, wholes, update_of, sharded):
        shard = _local(parameters[index].mul_(1 - lr * options["weight_decay"]), wholes[index])
        shard.add_(update.view_as(shard), alpha=-_adjust_lr(lr, options["adjust_lr_fn"], wholes[index].shape))
        momentum = momenta[index]
        if normalizes_momentum and isinstance(momentum, DTensor) and momentum.dtype == torch.bfloat16:
            momentum.div_(momentum.norm().clamp(min=options["eps"]))


def _sit_out(muon: Optimizer) -> None:
    """Skip the step but join its exchanges, since the replica's other ranks wait for this one's shards and results."""
    for group in muon.param_groups:
        shards = [p for p in group["params"] if isinstance(p, Shard) and p.grad is not None]
        wholes = {index: shard.whole for index, shard in enumerate(shards)}
        zeros = [shard.new_zeros((), dtype=torch.bfloat16).expand(shard.shape) for shard in shards]
        for _ in map_whole_matrices(_newton_schulz(group), wholes, zeros.__getitem__, None):
            pass


def _newton_schulz(options: Mapping[str, Any]) -> Callable[[Tensor], Tensor]:
    from torch.optim._muon import _zeropower_via_newtonschulz

    names = ("ns_coefficients", "ns_steps", "eps")
    return partial(_zeropower_via_newtonschulz, **{name: options[name] for name in names})


@lru_cache
def _changes_its_input(coefficients: tuple[float, ...], steps: int, eps: float) -> bool:
    """Return whether a bfloat16 matrix is normalized in place, as in torch 2.13. That matrix may be the momentum."""
    probe = torch.full((1, 1), 2.0, dtype=torch.bfloat16, device="cpu")
    _newton_schulz({"ns_coefficients": coefficients, "ns_steps": steps, "eps": eps})(probe)
    return probe.item() != 2.0


def _local(tensor: Tensor, parameter: DTensor) -> Tensor:
    """Return the part of a tensor that belongs to this rank's shard of the parameter."""
    if not isinstance(tensor, DTensor):
        return tensor
    if tensor.placements != parameter.placements:  # The script has assigned a gradient of its own.
        return tensor.redistribute(placements=parameter.placements)._local_tensor
    return tensor._local_tensor
