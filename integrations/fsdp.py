"""FSDP2: shard a replica inside each host, and compress the traffic between hosts.

    mesh = init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    optimizer = decentralize(model, optimizer)

FSDP2 still shards parameters and reduces gradients inside a host. Each rank communicates with the ranks that hold the
same shard in the other replicas:

* With `algorithm="allreduce"`, a quantized all-reduce replaces HSDP's. Replicas stay bit-identical, and the optimizer
  keeps stepping DTensors. `quantize_all_reduce(model)` does the same without an optimizer. `"blocks"` works alike.
* The other algorithms turn HSDP's all-reduce off. The optimizer steps and mixes this rank's shards, as plain tensors
  that share the DTensors' memory.

A model that is sharded over all ranks has no replicas. It gets "allreduce", which then caches the other hosts' weights
and quantizes the reduce-scatter (`collectives/sharded`). `export_weights(model)` reads all weights from that cache.

With `meet="10.0.0.5:29700"` instead of a mesh, the ranks of this machine hold one replica, and other machines can join:
see docs/elastic.md.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, overload

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from decent_opt.checkpoint.mixture import watch
from decent_opt.communication import agreement, control
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.config.method import (
    REQUESTED,
    EntryPoint,
    OptimizerTraits,
    ResolvedMethod,
    leaves_method_open,
    resolve_method,
)
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.allreduce import check_for_allreduce, is_one_replica, quantize_all_reduce
from decent_opt.integrations._internal.fsdp.export import export_weights
from decent_opt.integrations._internal.fsdp.full_model import WholeModel, free_gathered
from decent_opt.integrations._internal.fsdp.groups import mesh_of, plain_scale_of, shard_groups
from decent_opt.integrations._internal.fsdp.muon import is_torchs_muon, orthogonalize_whole
from decent_opt.integrations._internal.fsdp.shards import ShardedModel
from decent_opt.integrations._internal.fsdp.slices import check_same_slices
from decent_opt.islands import VARIABLE, decentralize_shards
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.engine_info import HSDP
from decent_opt.optim import Decentralized
from decent_opt.optim.multi import together
from decent_opt.worker.base import wait_as_long_as

__all__ = ["decentralize", "export_weights", "quantize_all_reduce", "shard_groups"]

logger = logging.getLogger(__name__)
# torch's elementwise optimizers, which give the same result on shards, and those that need whole parameters.
_BY_ELEMENT = {"SGD", "Adam", "AdamW", "NAdam", "RAdam", "Adamax", "Adadelta", "Adagrad", "RMSprop", "Rprop", "ASGD"}
_BY_MATRIX = {"Adafactor", "Muon", "LBFGS", "SparseAdam"}


@overload
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Callable[..., Decentralized],
    *,
    mesh: DeviceMesh | None = None,
    meet: str | None = None,
    choose_method: bool = True,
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
    choose_method: bool = True,
    config: Source = None,
    **options: Any,
) -> list[Decentralized]: ...
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Callable[..., Decentralized] | Sequence[torch.optim.Optimizer],
    *,
    mesh: DeviceMesh | None = None,
    meet: str | None = None,
    choose_method: bool = True,
    config: Source = None,
    **options: Any,
) -> Decentralized | list[Decentralized]:
    """Synchronize the replicas of an FSDP2 model over a slow network. Collective over all ranks.

    With local steps, compressors work on each shard separately, and the distance in a record covers only this rank's
    shards. `consensus_distance()` covers whole replicas.

    Args:
        model: A model after `fully_shard(..., mesh=mesh)` of its layers and of itself. It may be compiled.
        optimizer: A torch optimizer for the model's parameters, or a list of them, which are returned in the same
            order. With `algorithm="allreduce"`, any optimizer works. The other algorithms make it step shards, so it
            must be Muon or elementwise, like SGD and Adam, and the round runs in the last one's step. They also accept
            a factory for one of this package's optimizers: `functools.partial(LocalAdamW, lr=1e-3, warmup_steps=300)`.
        mesh: The mesh of all ranks, with named dimensions: one across replicas, and those over which the model is
            sharded, including tensor parallelism. Defaults to the mesh that the model was sharded over.
        meet: As in `integrations.ddp.decentralize`, for a model that is sharded over all ranks. The optimizer must then
            be a torch optimizer, and keeps stepping DTensors.
        choose_method, config, options: As in `Decentralized`.

    Returns:
        The optimizer to step. Clip with its `clip_grad_norm_(model.parameters(), ...)`, which uses the norm of the
        whole model. With `algorithm="allreduce"`, torch's function works as well.

    Raises:
        ConfigError, Disagreement: On every rank, as in `Decentralized` or if the model is not sharded as described.
    """
    model = getattr(model, "_orig_mod", model)
    if (meet := meet or os.environ.get(VARIABLE)) is not None:
        if mesh is not None:
            raise ConfigError(f"mesh must be None with meet, which needs a model sharded over all ranks, got {mesh}.")
        if not isinstance(optimizer, torch.optim.Optimizer) or isinstance(optimizer, Decentralized):
            raise ConfigError(f"optimizer must be a plain torch optimizer with meet, got {type(optimizer).__name__}.")
        decentral = decentralize_shards(optimizer, WholeModel(model, optimizer), meet, config, options)
        decentral.register_step_pre_hook(_refuse_scaling)
        return decentral
    free_gathered(model)
    transport = control()
    with agreement(transport) as fingerprint:
        method = _gradient_method(optimizer, config, options, choose_method, is_one_replica(model, mesh))
        fingerprint["algorithm"] = "pd or cpd" if method is None else method.name
        if method is not None:
            check_for_allreduce(model, optimizer, method.name)
    if method is not None:
        return _with_allreduce(model, optimizer, mesh, method, options.get("sinks", ()))
    with agreement(transport) as fingerprint:
        mesh = mesh_of(model) if mesh is None else mesh
        groups = shard_groups(model, mesh)
        bases = _checked_bases(optimizer)
        fingerprint["mesh"] = f"{mesh.mesh.tolist()} {mesh.mesh_dim_names}"
        shards = ShardedModel(model)
        for base in bases:
            shards.take_over(base)
            if is_torchs_muon(base):
                orthogonalize_whole(base)
    check_same_slices(model, groups.inter_node, transport)
    own: dict[str, Any] = {"model": shards, "process_group": groups, "config": config, **options}
    if isinstance(optimizer, Sequence):
        made = together(optimizer, choose_method=choose_method, **own)
    elif isinstance(optimizer, torch.optim.Optimizer):
        made = [Decentralized(optimizer, choose_method=choose_method, **own)]
    else:
        made = [optimizer(list(shards.named_parameters()), **own)]
    for decentral in made:
        decentral.register_step_pre_hook(_refuse_scaling)
        decentral.after_change = partial(free_gathered, model)
    made[-1].monitor.report.info = HSDP
    made[-1].monitor.report.plain_scale = plain_scale_of(model)
    wait_as_long_as(groups.intra_node, made[-1].rounds)
    watch(model, made[-1])
    return made if isinstance(optimizer, Sequence) else made[0]


def check_optimizer(optimizer: Any) -> None:
    """Check that an optimizer computes the same update on shards as on whole parameters, and warn if this is unknown.

    Raises:
        ConfigError: If the optimizer cannot step shards. The message says what to use instead.
    """
    if is_torchs_muon(optimizer):
        return
    name = type(optimizer).__name__
    if isinstance(optimizer, Decentralized):
        raise ConfigError(
            "optimizer must not be decentralized already, because it then holds unsharded parameters. Pass a factory "
            f"instead: functools.partial({name}, lr=...)."
        )
    if not isinstance(optimizer, torch.optim.Optimizer):
        if not callable(optimizer):
            raise ConfigError(
                f"optimizer must be a torch optimizer or a factory for a decent-opt optimizer, got {name}."
            )
    elif name in _BY_MATRIX:
        raise ConfigError(
            f"optimizer must be torch.optim.Muon or elementwise ({', '.join(sorted(_BY_ELEMENT))}), got {name}, which "
            "needs whole parameters while each rank holds only shards."
        )
    elif name not in _BY_ELEMENT:
        logger.warning("%s will step this rank's shards, which is correct only if it is elementwise, like Adam.", name)


def _gradient_method(
    optimizer: Any, config: Source, options: dict[str, Any], choose_method: bool, has_one_replica: bool
) -> ResolvedMethod | None:
    """Return the method if it replaces HSDP's all-reduce. Otherwise the optimizer steps shards, and chooses itself."""
    settings = resolve(config, {name: value for name, value in options.items() if name != "sinks"})
    if isinstance(settings, ConfigError):
        if callable(optimizer):
            return None  # a factory's optimizer class has defaults of its own, with which the options may be valid
        raise settings
    if has_one_replica and leaves_method_open(settings) and not callable(optimizer):
        settings = DecentConfig.load(settings, algorithm="allreduce")
        return ResolvedMethod("allreduce", settings, "the model is sharded over all ranks")
    optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    names = {type(one).__name__ for one in optimizers if not is_torchs_muon(one)}
    entry_point = EntryPoint.DECENTRALIZE if choose_method and names & _BY_MATRIX else EntryPoint.OTHER
    method = resolve_method(settings, entry_point, OptimizerTraits("other", "this optimizer under FSDP2"))
    return None if method.config.has_rounds else method


def _with_allreduce(
    model: nn.Module,
    optimizer: Any,
    mesh: DeviceMesh | None,
    method: ResolvedMethod,
    sinks: Iterable[Callable[[RoundRecord], object]],
) -> Decentralized | list[Decentralized]:
    """Attach the quantized all-reduce to the model, and return wrappers that only step the optimizers."""
    allreduce = quantize_all_reduce(model, mesh=mesh, config=method.config, sinks=sinks)
    if method.reason != REQUESTED:
        allreduce.monitor.report.reason = method.reason
        allreduce.monitor.report.is_tunable = False
    wrap = together if isinstance(optimizer, Sequence) else Decentralized
    return wrap(optimizer, model=model, allreduce=allreduce, config=method.config)


def _checked_bases(optimizer: Any) -> list[torch.optim.Optimizer]:
    """Validate the `optimizer` argument and return its torch optimizers, or an empty list for a factory."""
    several = isinstance(optimizer, Sequence) and not isinstance(optimizer, str)
    given = list(optimizer) if several else [optimizer]
    bases = [one for one in given if isinstance(one, torch.optim.Optimizer) and not isinstance(one, Decentralized)]
    if several and (not bases or bases != given):
        kinds = ", ".join(type(one).__name__ for one in given)
        raise ConfigError(
            f"optimizer must be a nonempty list of plain torch optimizers if it is a list, got [{kinds}]."
        )
    for one in given:
        check_optimizer(one)
    return bases


def _refuse_scaling(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    """Reject `GradScaler`, which would detect an overflow on one shard while the replica's other shards step."""
    if getattr(optimizer, "found_inf", None) is not None:
        raise ConfigError(
            "GradScaler is not supported with sharded parameters. Use MixedPrecisionPolicy(param_dtype=torch.bfloat16)."
        )
