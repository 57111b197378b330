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
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from decent_opt.checkpoint.mixture import watch
from decent_opt.communication import agreement, connect
from decent_opt.config import Source
from decent_opt.errors import ConfigError
from decent_opt.integrations.inside.fsdp.groups import mesh_of, shard_groups
from decent_opt.integrations.inside.fsdp.whole import WholeModel, free_gathered
from decent_opt.integrations.inside.patience import wait_as_long_as
from decent_opt.islands import VARIABLE, decentralize_shards
from decent_opt.optim import Decentralized
from decent_opt.rounds.left_alone import is_left_alone, leave_alone

__all__ = ["ShardedModel", "decentralize", "shard_groups"]

logger = logging.getLogger(__name__)
# Of torch's: those that take every element for itself, so that a shard is as good as the whole; and those that do not.
_BY_ELEMENT = {"SGD", "Adam", "AdamW", "NAdam", "RAdam", "Adamax", "Adadelta", "Adagrad", "RMSprop", "Rprop", "ASGD"}
_BY_MATRIX = {"Adafactor", "Muon", "LBFGS", "SparseAdam"}


def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Callable[..., Decentralized],
    *,
    mesh: DeviceMesh | None = None,
    meet: str | None = None,
    config: Source = None,
    **options: Any,
) -> Decentralized:
    """Train replicas that FSDP2 shards with gossip; collective over all ranks.

    Args:
        model: after `fully_shard(..., mesh=mesh)` of its layers and of itself; a compiled one is unwrapped.
        optimizer: a torch optimizer on the model's parameters, of a kind that takes every element for itself, as SGD
            and Adam do: from here on it steps shards. Or what makes one of decent_opt's own from parameters:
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
        with agreement(transport) as claims:
            mesh = mesh_of(model) if mesh is None else mesh
            groups = shard_groups(model, mesh)
            check_optimizer(optimizer)
            claims["mesh"] = f"{mesh.mesh.tolist()} {mesh.mesh_dim_names}"
            shards = ShardedModel(model)
            if isinstance(optimizer, torch.optim.Optimizer):
                shards.take_over(optimizer)
    finally:
        transport.close()
    own: dict[str, Any] = {"model": shards, "process_group": groups, "config": config, **options}
    if isinstance(optimizer, torch.optim.Optimizer):
        decentral = Decentralized(optimizer, **own)
    else:
        decentral = optimizer(list(shards.named_parameters()), **own)
    wait_as_long_as(groups.inside, decentral.rounds)
    decentral.register_step_pre_hook(_refuse_scaling)
    decentral.after_change = partial(free_gathered, model)
    watch(model, decentral)
    return decentral


def check_optimizer(optimizer: Any) -> None:
    """Refuse, or warn of, what would be another algorithm on shards.

    Raises:
        ConfigError: says what to use instead.
    """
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
            f"optimizer: {name} looks at whole parameters, and a rank holds shards; allowed are optimizers that take "
            f"every element for itself: {', '.join(sorted(_BY_ELEMENT))}"
        )
    elif name not in _BY_ELEMENT:
        logger.warning("%s steps this rank's shards: right if it takes every element for itself, as Adam does", name)


class Shard(nn.Parameter):
    """This rank's part of a sharded parameter, as an optimizer steps it; memory and gradient are the parameter's."""

    whole: DTensor

    @classmethod
    def of(cls, whole: DTensor) -> Shard:
        with torch.no_grad():
            shard = cls(whole.to_local(), whole.requires_grad)
        shard.whole = whole
        if is_left_alone(whole):
            leave_alone(shard)
        return shard

    @property
    def requires_grad(self) -> bool:  # type: ignore[override]
        return bool(self.whole.requires_grad)

    @property
    def grad(self) -> Tensor | None:
        gradient = self.whole.grad
        if not isinstance(gradient, DTensor):
            return None
        with torch.no_grad():
            return gradient.to_local()

    @grad.setter
    def grad(self, value: Tensor | None) -> None:
        whole = self.whole
        if value is not None:
            value = DTensor.from_local(
                value, whole.device_mesh, whole.placements, run_check=False, shape=whole.shape, stride=whole.stride()
            )
        whole.grad = value

    def __deepcopy__(self, memo: Any) -> NoReturn:
        raise TypeError("an optimizer of shards cannot be copied: it belongs to its model; save it with state_dict()")

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise TypeError("an optimizer of shards cannot be pickled: it belongs to its model; save its state_dict()")


# On a GPU torch's optimizers step all parameters of a group at once only where the class of each is in this list.
getattr(import_module("torch.optim.optimizer"), "_foreach_supported_types", []).append(Shard)


class ShardedModel(nn.Module):
    """This rank's part of a model that FSDP2 shards: its parameters are plain tensors, `Shard`s, under their names."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._shards = {name: Shard.of(p) for name, p in model.named_parameters() if isinstance(p, DTensor)}
        self._buffers_of = model.buffers

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        yield from self._shards.items()

    def parameters(self, recurse: bool = True) -> Iterator[nn.Parameter]:
        yield from self._shards.values()

    def buffers(self, recurse: bool = True) -> Iterator[Tensor]:
        yield from self._buffers_of()

    def take_over(self, optimizer: torch.optim.Optimizer) -> None:
        """Put shards in the place of the parameters in an optimizer's groups and state.

        Raises:
            ConfigError: it has a parameter that the model has not. Nothing was changed then.
        """
        shard_of = {id(shard.whole): shard for shard in self._shards.values()}
        for index, group in enumerate(optimizer.param_groups):
            for place, parameter in enumerate(group["params"]):
                if id(parameter) not in shard_of:
                    raise ConfigError(
                        f"optimizer: parameter {place} of group {index} is none of the model's; make the optimizer "
                        "after fully_shard, from model.parameters()"
                    )
        for parameter in list(optimizer.state):
            moments = optimizer.state.pop(parameter)
            optimizer.state[shard_of[id(parameter)]] = {
                name: value.to_local() if isinstance(value, DTensor) else value for name, value in moments.items()
            }
        for group in optimizer.param_groups:
            group["params"] = [shard_of[id(parameter)] for parameter in group["params"]]


def _refuse_scaling(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    """An overflow would be found on one shard, and the replica's other shards would step without it."""
    if getattr(optimizer, "found_inf", None) is not None:
        raise ConfigError(
            "GradScaler: allowed is none with shards; use MixedPrecisionPolicy(param_dtype=torch.bfloat16)"
        )
