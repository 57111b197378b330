"""Run torch's Muon on shards, gathering a full matrix only for the orthogonalization.

    m <- m + (1 - mu) (g - m);   u = g + mu (m - g), or m without Nesterov      on this rank's shard
    O  = NewtonSchulz(u gathered from the replica's ranks)                      on every rank, as under DDP
    x <- (1 - lr wd) x - lr' O                                                  on this rank's shard

u is gathered in bfloat16. torch rounds it to bfloat16 anyway, so the result matches that of an unsharded replica.
"""

from __future__ import annotations

from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import distribute_tensor
from torch.optim import Muon

from decent_opt._private_api import FSDP_MUON
from decent_opt.integrations._internal.fsdp.shards import Shard


def orthogonalize_whole(muon: Muon) -> None:
    """Patch Muon to orthogonalize full matrices, which makes its step collective among the ranks of a replica."""
    FSDP_MUON.check()
    # `step` itself is not replaced, because schedulers, hooks and the closure depend on it.
    vars(muon).update(_init_group=MethodType(_step_shards, muon), sit_out=MethodType(_sit_out, muon))


def _step_shards(muon: Muon, group: dict[str, Any], *lists: list[Tensor]) -> bool:
    """Step the shards of a group and leave the other parameters to torch. Replaces `Muon._init_group`."""
    from torch.optim._muon import _adjust_lr, _zeropower_via_newtonschulz

    lr = float(group["lr"])
    mu = group["momentum"]
    for shard, gradient in _with_gradients(group):
        entries = muon.state[shard]
        if "momentum_buffer" not in entries:
            entries["momentum_buffer"] = torch.zeros_like(gradient)
        momentum = entries["momentum_buffer"].lerp_(gradient, 1 - mu)
        update = _gathered(shard, gradient.lerp(momentum, mu) if group["nesterov"] else momentum)
        update = _zeropower_via_newtonschulz(update, group["ns_coefficients"], group["ns_steps"], group["eps"])
        own = distribute_tensor(update, shard.whole.device_mesh, shard.whole.placements, src_data_rank=None).to_local()
        shard.mul_(1 - lr * group["weight_decay"])
        shard.add_(own, alpha=-_adjust_lr(lr, group["adjust_lr_fn"], update.shape))
    rest = [p for p in group["params"] if not isinstance(p, Shard)]
    return type(muon)._init_group(muon, {**group, "params": rest}, *lists)


def _sit_out(muon: Muon) -> None:
    """Skip the step but join its all-gathers, since the replica's other ranks may be waiting for this shard of u."""
    for group in muon.param_groups:
        for shard, gradient in _with_gradients(group):
            _gathered(shard, torch.zeros_like(gradient))


def _with_gradients(group: dict[str, Any]) -> list[tuple[Shard, Tensor]]:
    return [(p, gradient) for p in group["params"] if isinstance(p, Shard) and (gradient := p.grad) is not None]


def _gathered(shard: Shard, part: Tensor) -> Tensor:
    return shard.as_part(part.bfloat16()).full_tensor()
