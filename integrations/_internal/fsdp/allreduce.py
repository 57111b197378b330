"""Set up the quantized all-reduce across the replicas of an FSDP2 model. No optimizer is involved.

1. Find the ranks that hold this rank's shards in the other replicas, and verify that they hold the same slices.
2. Compare checksums with them, and broadcast the first replica's values of the tensors that differ.
3. Replace HSDP's all-reduce (`replicate_group.py`), and keep comparing checksums during training.
4. If a replica is itself sharded across hosts, replace its collectives too (`adapter.py`).

A model that is sharded over all ranks needs only the last step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from decent_opt._private_api import FSDP_ALLREDUCE
from decent_opt.communication import agreement, connect, control, time_limit
from decent_opt.config import DecentConfig, Source, resolve, short_repr
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.exchange.allreduce import QuantizedAllReduce, method_fingerprint
from decent_opt.exchange.attachment import Attachment, attach
from decent_opt.integrations._internal.divergence import DivergenceCheck
from decent_opt.integrations._internal.fsdp.adapter import FSDP2Adapter
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.fsdp.groups import (
    fsdp_groups,
    fsdp_parameters,
    is_sharded_over_all_ranks,
    mesh_of,
    refuse_other_wrappers,
    replicate_dimension,
)
from decent_opt.integrations._internal.fsdp.private_api import DDPMeshInfo, FSDPParamGroup
from decent_opt.integrations._internal.fsdp.replicate_group import QuantizedReplicateGroup
from decent_opt.integrations._internal.fsdp.shards import check_parameters
from decent_opt.integrations._internal.fsdp.slices import shard_positions
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.process import is_decentralized
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.initial_sync import broadcast_differing_

logger = logging.getLogger(__name__)

_COMPARED = ("host_size", "sync_init")


def quantize_all_reduce(
    model: nn.Module,
    *,
    mesh: DeviceMesh | None = None,
    config: Source = None,
    sinks: Iterable[Callable[[RoundRecord], object]] = (),
    **options: Any,
) -> QuantizedAllReduce:
    """Average an FSDP2 model's gradients across its replicas with the quantized all-reduce. Collective over all ranks.

    The model then behaves as under HSDP, and works with any optimizer. A later call replaces an earlier one. Where
    shards are on several hosts, as in a model without replicas, their all-gathers and reduce-scatters are compressed.
    If the replicas' parameters diverge, a later backward pass raises `Disagreement` on every rank. A module's
    custom all-reduce (`set_custom_all_reduce`) runs as under HSDP, and neither triggers this check nor is recorded.

    Args:
        model: A model after `fully_shard`, with its weights loaded or initialized.
        mesh: The mesh of all ranks, with named dimensions. It is needed only if the model was sharded over a submesh
            without the replicate dimension.
        config: The source of options that are not passed as arguments, as in `Decentralized`.
        sinks: Callables that receive a `RoundRecord` for each backward pass that averages gradients.
        options: `bits`, `sync_init`, `bucket_mb`, `host_size`, `report` and `timeout`, which defaults to the mesh's.

    Returns:
        The all-reduce, which has a `monitor` and can be closed after training.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or the replicas do not match.
    """
    return attach_to_all_ranks(model, mesh, config, options, Monitor(sinks)).allreduce


def attach_to_all_ranks(
    model: nn.Module, mesh: DeviceMesh | None, config: Source, options: dict[str, Any], monitor: Monitor | None = None
) -> Attachment:
    """Do the work of `quantize_all_reduce`, and return the attachment."""
    model = getattr(model, "_orig_mod", model)
    free_gathered(model)
    world = control()
    with agreement(world) as fingerprint:
        settings = _settings(config, options)
        fingerprint.update(method_fingerprint(settings) | {name: repr(getattr(settings, name)) for name in _COMPARED})
        _check_model(model)
        has_one_replica = settings.keeps_sharding and is_one_replica(model, mesh)
        fingerprint["replicas"] = "one" if has_one_replica else "those of the mesh"
    if has_one_replica:
        return compress_as_sharded(model, settings, monitor)
    with agreement(world) as fingerprint:
        _check_values(model, settings)
        mesh = mesh_of(model) if mesh is None else mesh
        dimension = replicate_dimension(model, mesh)  # It rejects anything but a mesh.
        replicas = mesh.get_group(dimension)
        groups = _replicated_groups(model, replicas)
        FSDP_ALLREDUCE.check(*fsdp_parameters(groups))
        _check_shard_group_size(settings, mesh.size() // replicas.size())
        fingerprint["mesh"] = f"{mesh.mesh.tolist()} {mesh.mesh_dim_names}"
    with closing(connect(replicas, settings.timeout or time_limit(replicas))) as transport:
        # The outer agreement passes a mismatch on to the ranks that hold the other shards.
        with agreement(world), agreement(transport) as fingerprint:
            fingerprint.update(_describe_slices(model, groups))
        if settings.sync_init:
            broadcast_differing_(transport, _local_tensors(model), bytes_of_buckets(settings))
    stand_in = QuantizedReplicateGroup(groups, replicas)
    adapter = FSDP2Adapter(model, stand_in, compresses_shards=settings.keeps_sharding, supports_local_steps=True)
    attachment = attach(adapter, settings, monitor)
    allreduce = attachment.allreduce
    managed = {parameter.sharded_param: parameter for parameter in fsdp_parameters(groups)}
    allreduce.index(managed.get(parameter, parameter) for parameter in model.parameters())
    if allreduce.size > 1:
        stand_in.check = _divergence_check(model, groups, replicas, allreduce)
    _warn_of_unsharded(model)
    return attachment


def compress_as_sharded(model: nn.Module, config: DecentConfig, monitor: Monitor | None = None) -> Attachment:
    """Compress FSDP2's collectives on any mesh, and change no values. Collective over the model's ranks."""
    stand_in = None
    if replicated := groups_by_replicas(model):
        # Parts with other replicas, such as experts, keep HSDP's all-reduce.
        groups = max(replicated.values(), key=len)
        info: Any = groups[0].mesh_info
        stand_in = QuantizedReplicateGroup(groups, info.mesh.get_group(info.replicate_mesh_dim))
    return attach(FSDP2Adapter(model, stand_in), config, monitor)


def groups_by_replicas(model: nn.Module) -> dict[tuple[int, ...], list[FSDPParamGroup]]:
    """Return the parameter groups that the script has replicated, by the ranks that hold the same shards."""
    replicated: dict[tuple[int, ...], list[FSDPParamGroup]] = {}
    for group in fsdp_groups(model):
        info = group.mesh_info
        if isinstance(info, DDPMeshInfo) and info.replicate_mesh_dim is not None:
            ranks = tuple(dist.get_process_group_ranks(info.mesh.get_group(info.replicate_mesh_dim)))
            if len(ranks) > 1:
                replicated.setdefault(ranks, []).append(group)
    return replicated


def is_one_replica(model: nn.Module, mesh: DeviceMesh | None) -> bool:
    """Return whether neither the model nor the mesh that the user has passed has a dimension across replicas."""
    return (mesh is None or getattr(mesh, "ndim", 0) == 1) and is_sharded_over_all_ranks(model)


def uses_own_all_reduce(model: nn.Module) -> bool:
    """Return whether HSDP's own all-reduce averages the model's gradients, and none of our methods has replaced it."""
    infos = [group.mesh_info for group in fsdp_groups(model)]
    FSDP_ALLREDUCE.check(*infos)
    return any(isinstance(i, DDPMeshInfo) and isinstance(i.replicate_process_group, dist.ProcessGroup) for i in infos)


def _settings(config: Source, options: dict[str, Any]) -> DecentConfig:
    settings = resolve(config, options)
    if isinstance(settings, ConfigError):
        raise settings
    if settings.has_rounds:
        raise ConfigError(
            f'algorithm must be "allreduce" or "blocks" without an optimizer, got {settings.algorithm!r}. '
            "Use decentralize(model, optimizer) for the other algorithms."
        )
    if settings.buffers not in (None, "local"):
        raise ConfigError(
            f'buffers must be "local" or unset with algorithm="{settings.algorithm}", because FSDP2 does not '
            f"synchronize buffers, got {settings.buffers!r}."
        )
    return settings


def _check_shard_group_size(settings: DecentConfig, replica_size: int) -> None:
    if settings.shard_group_size not in (None, "host", replica_size):
        raise ConfigError(
            f"shard_group_size must be {replica_size}, the number of ranks per replica in the mesh, got "
            f"{settings.shard_group_size}. Remove it, or change the mesh."
        )


def _check_model(model: nn.Module) -> None:
    refuse_other_wrappers(model)
    if not fsdp_groups(model):
        raise ConfigError(
            f"model must be sharded by FSDP2, got a plain {type(model).__name__}. "
            "Call torch.distributed.fsdp.fully_shard first."
        )


def _check_values(model: nn.Module, settings: DecentConfig) -> None:
    on_meta = [name for name, tensor in _named_tensors(model).items() if tensor.is_meta]
    if on_meta and settings.sync_init:
        raise Unsupported(
            f"model must have values to compare across replicas, got {short_repr(on_meta)} on the meta device. "
            "Load or initialize the weights first."
        )


def _replicated_groups(model: nn.Module, replicas: dist.ProcessGroup) -> list[FSDPParamGroup]:
    """Return the parameter groups that have copies on the ranks of `replicas`."""
    ranks = sorted(dist.get_process_group_ranks(replicas))
    groups = []
    for group in fsdp_groups(model):
        if all(is_ddp_ignored(parameter.sharded_param) for parameter in group.fsdp_params):
            continue
        info = group.mesh_info
        if isinstance(info, DDPMeshInfo) and info.replicate_mesh_dim is not None:
            found = sorted(dist.get_process_group_ranks(info.mesh.get_group(info.replicate_mesh_dim)))
            if found != ranks:
                raise Unsupported(
                    f"model must be replicated over ranks {ranks} in all its parts, got {found} for a "
                    f"{type(group.modules[0]).__name__}. Use the same replicate dimension in all calls of fully_shard."
                )
        groups.append(group)
    return groups


def _divergence_check(
    model: nn.Module, groups: list[FSDPParamGroup], replicas: dist.ProcessGroup, allreduce: QuantizedAllReduce
) -> DivergenceCheck:
    """Create the check of the replicated parameters that FSDP2 manages, including frozen ones."""
    # FSDP2's own objects have the shards even while the model is gathered, or after a load has replaced its tensors.
    managed: dict[Tensor, Any] = {parameter.sharded_param: parameter for parameter in fsdp_parameters(groups)}
    named = {name: managed[tensor] for name, tensor in _named_tensors(model).items() if tensor in managed}
    meshes = dict.fromkeys(parameter.sharded_param.device_mesh for parameter in named.values())
    dimensions = dict.fromkeys(group for mesh in meshes for group in mesh.get_all_groups())
    return DivergenceCheck(
        allreduce,
        lambda: {name: parameter.sharded_param.to_local() for name, parameter in named.items()},
        [group for group in dimensions if group is not replicas],
    )


def _named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers that have copies in the other replicas."""
    named = chain(model.named_parameters(), model.named_buffers())
    return {name: tensor for name, tensor in named if not is_ddp_ignored(tensor)}


def _describe_slices(model: nn.Module, groups: list[FSDPParamGroup]) -> dict[str, str]:
    """Describe which slice of each tensor this rank holds, and which gradients FSDP2 reduces together."""
    positions = shard_positions(model)
    group_of = {id(p.sharded_param): index for index, group in enumerate(groups) for p in group.fsdp_params}
    slices = {}
    for name, tensor in _named_tensors(model).items():
        text = f"{'trainable' if tensor.requires_grad else 'frozen'} {tensor.dtype} {tuple(tensor.shape)}"
        if name in positions:
            text += f", {positions[name]} of FSDP group {group_of.get(id(tensor))}"
        slices[f"slice of {name}"] = text
    return slices


@torch.no_grad()
def _local_tensors(model: nn.Module) -> dict[str, Tensor]:
    return {name: t.to_local() if isinstance(t, DTensor) else t for name, t in _named_tensors(model).items()}


def _warn_of_unsharded(model: nn.Module) -> None:
    names = [name for name, t in _named_tensors(model).items() if t.requires_grad and not isinstance(t, DTensor)]
    if names and dist.get_rank() == 0:
        logger.warning(
            "FSDP2 does not manage %s, so their gradients are not averaged unless the script does it, as under HSDP.",
            short_repr(names),
        )


def check_for_allreduce(model: nn.Module, optimizer: Any, algorithm: str) -> None:
    """Raise `ConfigError` unless `optimizer` is a torch optimizer for the model, or a nonempty list of them."""
    for base in optimizer if isinstance(optimizer, Sequence) and optimizer else [optimizer]:
        if not isinstance(base, torch.optim.Optimizer) or is_decentralized(base):
            raise ConfigError(
                f'optimizer must be a plain torch optimizer with algorithm="{algorithm}", got {type(base).__name__}. '
                "Pass one such as torch.optim.AdamW(model.parameters())."
            )
        check_parameters(base, model.parameters())
