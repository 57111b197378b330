"""FSDP2: a replica is sharded inside a host, and replicas mix across hosts.

    mesh = init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    optimizer = decentralize(model, optimizer)

FSDP2 shards and reduces gradients inside a host as ever, and averages them across hosts no more. The optimizer steps
and mixes this rank's shards, as plain tensors that share the DTensors' memory; a message goes to the rank that holds
the same shard of another replica.

With `meet="10.0.0.5:29700"` in the place of a mesh the ranks of this machine hold one replica, and others join it: see
docs/machines.md.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, overload

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from decent_opt.checkpoint.mixture import watch
from decent_opt.communication import agreement, connect
from decent_opt.config import Source
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.full_model import WholeModel, free_gathered
from decent_opt.integrations._internal.fsdp.groups import mesh_of, shard_groups
from decent_opt.integrations._internal.fsdp.muon import orthogonalize_whole
from decent_opt.integrations._internal.fsdp.shards import ShardedModel
from decent_opt.integrations._internal.timeouts import wait_as_long_as
from decent_opt.islands import VARIABLE, decentralize_shards
from decent_opt.optim import Decentralized
from decent_opt.optim.multi import together

__all__ = ["ShardedModel", "decentralize", "shard_groups"]

logger = logging.getLogger(__name__)
# Of torch's: those that take every element for itself, so that a shard is as good as the whole; and those that do not.
_BY_ELEMENT = {"SGD", "Adam", "AdamW", "NAdam", "RAdam", "Adamax", "Adadelta", "Adagrad", "RMSprop", "Rprop", "ASGD"}
_BY_MATRIX = {"Adafactor", "Muon", "LBFGS", "SparseAdam"}


@overload
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Callable[..., Decentralized],
    *,
    mesh: DeviceMesh | None = None,
    meet: str | None = None,
    config: Source = None,
    **options: Any,
) -> Decentralized: ...
@overload
def decentralize(
    model: nn.Module,
    optimizer: Sequence[torch.optim.Optimizer],
    *,
    mesh: DeviceMesh | None = None,
    meet: str | None = None,
    config: Source = None,
    **options: Any,
) -> list[Decentralized]: ...
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Callable[..., Decentralized] | Sequence[torch.optim.Optimizer],
    *,
    mesh: DeviceMesh | None = None,
    meet: str | None = None,
    config: Source = None,
    **options: Any,
) -> Decentralized | list[Decentralized]:
    """Train replicas that FSDP2 shards with gossip; collective over all ranks.

    Args:
        model: after `fully_shard(..., mesh=mesh)` of its layers and of itself; a compiled one is unwrapped.
        optimizer: a torch optimizer on the model's parameters, Muon or one that takes every element for itself, as SGD
            and Adam do: from here on it steps shards. Or a list of them, which are returned in their order; the round
            runs in the last one's step. Or what makes one of decent_opt's own from parameters:
            `functools.partial(LocalAdamW, lr=1e-3, warmup_steps=300)`.
        mesh: of all ranks, with named dimensions: one across replicas, and those over which the model is sharded, as
            by tensor parallelism. None: what the model was sharded over.
        meet: as in `integrations.ddp.decentralize`, for a model that is sharded over all ranks. The optimizer is one of
            torch then, and goes on to step DTensors.
        config, options: as in `Decentralized`.

    Returns:
        The optimizer to step. Its groups hold shards; clip with its `clip_grad_norm_(model.parameters(), ...)`, whose
        norm is that of the whole model.

    Raises:
        ConfigError, Disagreement: as `Decentralized`; or the model is not sharded like that. On every rank.
    """
    model = getattr(model, "_orig_mod", model)
    if (meet := meet or os.environ.get(VARIABLE)) is not None:
        if mesh is not None:
            raise ConfigError(f"mesh: allowed with meet is None, for a model sharded over all ranks, got {mesh}")
        if not isinstance(optimizer, torch.optim.Optimizer) or isinstance(optimizer, Decentralized):
            raise ConfigError(f"optimizer: allowed with meet is one of torch, got {type(optimizer).__name__}")
        decentral = decentralize_shards(optimizer, WholeModel(model, optimizer), meet, config, options)
        decentral.register_step_pre_hook(_refuse_scaling)
        return decentral
    free_gathered(model)
    transport = connect()
    try:
        with agreement(transport) as fingerprint:
            mesh = mesh_of(model) if mesh is None else mesh
            groups = shard_groups(model, mesh)
            bases = _checked_bases(optimizer)
            fingerprint["mesh"] = f"{mesh.mesh.tolist()} {mesh.mesh_dim_names}"
            shards = ShardedModel(model)
            for base in bases:
                shards.take_over(base)
                if isinstance(base, torch.optim.Muon):
                    orthogonalize_whole(base)
    finally:
        transport.close()
    own: dict[str, Any] = {"model": shards, "process_group": groups, "config": config, **options}
    if isinstance(optimizer, Sequence):
        made = together(optimizer, **own)
    elif isinstance(optimizer, torch.optim.Optimizer):
        made = [Decentralized(optimizer, **own)]
    else:
        made = [optimizer(list(shards.named_parameters()), **own)]
    for decentral in made:
        decentral.register_step_pre_hook(_refuse_scaling)
        decentral.after_change = partial(free_gathered, model)
    wait_as_long_as(groups.intra_node, made[-1].rounds)
    watch(model, made[-1])
    return made if isinstance(optimizer, Sequence) else made[0]


def check_optimizer(optimizer: Any) -> None:
    """Refuse, or warn of, what would be another algorithm on shards.

    Raises:
        ConfigError: says what to use instead.
    """
    if isinstance(optimizer, torch.optim.Muon):
        return
    name = type(optimizer).__name__
    if isinstance(optimizer, Decentralized):
        raise ConfigError(
            "optimizer: it mixes already, and was made of whole parameters; give what makes it: "
            f"functools.partial({name}, lr=...)"
        )
    if not isinstance(optimizer, torch.optim.Optimizer):
        if not callable(optimizer):
            raise ConfigError(f"optimizer: a torch optimizer, or a function that makes one of ours, got {name}")
    elif name in _BY_MATRIX:
        raise ConfigError(
            f"optimizer: {name} looks at whole parameters, and a rank holds shards; allowed are torch.optim.Muon and "
            f"optimizers that take every element for itself: {', '.join(sorted(_BY_ELEMENT))}"
        )
    elif name not in _BY_ELEMENT:
        logger.warning("%s steps this rank's shards: right if it takes every element for itself, as Adam does", name)


def _checked_bases(optimizer: Any) -> list[torch.optim.Optimizer]:
    """The torch optimizers that were given: none with a function that makes one of ours."""
    several = isinstance(optimizer, Sequence) and not isinstance(optimizer, str)
    given = list(optimizer) if several else [optimizer]
    bases = [one for one in given if isinstance(one, torch.optim.Optimizer) and not isinstance(one, Decentralized)]
    if several and (not bases or bases != given):
        kinds = ", ".join(type(one).__name__ for one in given)
        raise ConfigError(f"optimizer: allowed in a list are plain torch ones, at least one, got [{kinds}]")
    for one in given:
        check_optimizer(one)
    return bases


def _refuse_scaling(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    """An overflow would be found on one shard, and the replica's other shards would step without it."""
    if getattr(optimizer, "found_inf", None) is not None:
        raise ConfigError(
            "GradScaler: allowed is none with shards; use MixedPrecisionPolicy(param_dtype=torch.bfloat16)"
        )
