"""FSDP2: shard a replica inside each host, and compress the traffic between hosts.

    mesh = init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    optimizer = decentralize(model, optimizer)

FSDP2 still shards parameters and reduces gradients inside a host. Each rank communicates with the ranks that hold the
same shard in the other replicas:

* By default, a quantized all-reduce replaces HSDP's. Replicas stay bit-identical, and the optimizer
  keeps stepping DTensors. `quantize_all_reduce(model)` does the same without an optimizer. `"blocks"` works alike.
* The other algorithms turn HSDP's all-reduce off. The optimizer steps and mixes this rank's shards, as plain tensors
  that share the DTensors' memory.

A model that is sharded over all ranks has no replicas. With "allreduce", it caches the other hosts' weights
and quantizes the reduce-scatter (`allreduce/sharded/`). `export_weights(model)` reads all weights from that cache.

With `meet="10.0.0.5:29700"` instead of a mesh, the ranks of this machine hold one replica, and other machines can join:
see docs/elastic.md.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any, cast, overload

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from decent_opt.communication import agreement, control
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.allreduce import check_for_allreduce, quantize_all_reduce
from decent_opt.integrations._internal.fsdp.export import export_weights
from decent_opt.integrations._internal.fsdp.full_model import WholeModel, free_gathered
from decent_opt.integrations._internal.fsdp.groups import shard_groups
from decent_opt.integrations._internal.fsdp.integration import FSDPIntegration, refuse_scaling
from decent_opt.integrations._internal.fsdp.shards import ShardedModel
from decent_opt.islands import VARIABLE, decentralize_shards
from decent_opt.optim import Decentralized
from decent_opt.optim.connection import initial_config
from decent_opt.optim.multi import CombinedOptimizer, together

__all__ = ["decentralize", "export_weights", "quantize_all_reduce", "shard_groups"]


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
    """Synchronize the replicas of an FSDP2 model over a slow network. Collective over all ranks.

    With local steps, compressors work on each shard separately, and the distance in a record covers only this rank's
    shards. `consensus_distance()` covers whole replicas. The model's `state_dict()` permanently averages the replicas
    if all ranks call it.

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
        config, options: As in `Decentralized`.

    Returns:
        The optimizer to step. With local steps, clip with its `clip_grad_norm_(model.parameters(), ...)`, which uses
        the norm of the whole model.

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
        decentral.register_step_pre_hook(refuse_scaling)
        return decentral
    free_gathered(model)
    with agreement(control()) as fingerprint:
        initial = _initial_config(optimizer, config, options)
        fingerprint["algorithm"] = "one with local steps" if initial is None else initial.algorithm
        if initial is not None:
            check_for_allreduce(model, optimizer, fingerprint["algorithm"])
    integration = FSDPIntegration(model, mesh)
    if initial is None:
        integration.shard(optimizer)
    options |= {"config": config, "integration": integration, "default_algorithm": "allreduce"}
    if isinstance(optimizer, Sequence):
        return together(optimizer, **options)
    if isinstance(optimizer, torch.optim.Optimizer):
        return Decentralized(optimizer, **options)
    del options["integration"], options["default_algorithm"]  # A factory need only take the public arguments.
    shards = cast(ShardedModel, integration.model)
    made = optimizer(list(shards.named_parameters()), model=shards, process_group=integration.process_group, **options)
    integration.hand_over_to_rounds([made])
    return made


def _initial_config(optimizer: Any, config: Source, options: dict[str, Any]) -> DecentConfig | None:
    """Return the options if their method averages gradients, and None if the optimizer steps shards."""
    settings = resolve(config, {name: value for name, value in options.items() if name != "sinks"})
    optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    if not callable(optimizer):  # A factory's class has a method of its own.
        plain = [one for one in optimizers if isinstance(one, torch.optim.Optimizer)]
        if isinstance(settings := initial_config(settings, CombinedOptimizer(plain)), ConfigError):
            raise settings
        return None if settings.has_rounds else settings
    return None
