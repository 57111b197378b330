"""Determine which ranks shard a replica, and which ranks hold the same shard in other replicas.

Each parameter falls into one of two cases:

    sharded within a replica    the other replicas have copies of it, which rounds mix
    sharded across replicas     it exists only once; FSDP2 averages its gradients and rounds skip it
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from functools import partial
from itertools import compress
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt._private_api import FSDP, FSDP_LOCAL_STEPS
from decent_opt.communication import ShardedHosts
from decent_opt.config import short_repr
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.fsdp.private_api import (
    DDPMeshInfo,
    FSDPMeshInfo,
    FSDPParam,
    FSDPParamGroup,
    FSDPState,
    HSDPMeshInfo,
)
from decent_opt.replica.ddp_ignored import ddp_ignored_tensors, is_ddp_ignored, leave_alone

logger = logging.getLogger(__name__)


def advised_mesh() -> str:
    """Return an `init_device_mesh` call that suits the current ranks, for use in error messages."""
    gpus = int(os.environ.get("LOCAL_WORLD_SIZE", "0"))
    sizes = f"{dist.get_world_size() // gpus}, {gpus}" if gpus else "hosts, gpus"
    return f'init_device_mesh(device, ({sizes}), mesh_dim_names=("replicate", "shard"))'


def mesh_of(model: nn.Module) -> DeviceMesh:
    """Return the HSDP mesh that a model is sharded over.

    Raises:
        ConfigError: if the model's mesh has no replicate dimension.
    """
    meshes = [
        p.device_mesh
        for p in model.parameters()
        if isinstance(p, DTensor) and p.device_mesh.ndim > 1 and p.placements[0].is_replicate()
    ]
    if not meshes:
        raise Unsupported(
            "mesh must be given unless the model is sharded over a mesh with replicate and shard dimensions, got None. "
            f"Use fully_shard(..., mesh={advised_mesh()}). Only algorithm='allreduce' without shard_group_size works "
            "without replicas. `decent-opt run` builds that mesh if its --config names other options."
        )
    return max(meshes, key=lambda mesh: mesh.ndim)  # tensor-parallel parameters have extra dimensions


def shard_groups(model: nn.Module, mesh: DeviceMesh) -> ShardedHosts:
    """Return this rank's process groups: the ranks of its replica, and those with the same shard in other replicas.

    Parameters that have no copies in other replicas are marked so that rounds skip them. After this call, an HSDP
    model no longer averages gradients across replicas.

    Raises:
        ConfigError: if the mesh does not have exactly one dimension across replicas. The message says how to fix it.
    """
    names = _names_of(mesh)
    refuse_other_wrappers(model)
    for name, parameter in model.named_parameters():
        _check_shard(name, parameter)
    if not list(model.parameters()) or not isinstance(model, FSDPModule):
        raise ConfigError("model must be sharded by torch.distributed.fsdp.fully_shard, including its root module.")
    inter_node = replicate_dimension(model, mesh)
    intra_node = [name for name in names if name != inter_node]
    shards = fsdp_parameters(fsdp_groups(model))
    FSDP_LOCAL_STEPS.check(*shards)
    _disable_hsdp_all_reduce(model)
    if torch.__version__ < "2.11":  # This includes its pre-releases, which may lack the fix.
        for shard in shards:
            shard.reset_sharded_param = partial(_reset_if_moved, shard)  # type: ignore[method-assign]
    group = mesh.get_group(intra_node[0]) if len(intra_node) == 1 else mesh[tuple(intra_node)]._flatten().get_group()
    return ShardedHosts(group, mesh.get_group(inter_node))


def replicate_dimension(model: nn.Module, mesh: DeviceMesh) -> str:
    """Return the name of the mesh dimension across replicas, and mark the parameters that have no copies along it.

    Raises:
        ConfigError: if the mesh does not have exactly one such dimension. The message says how to fix it.
    """
    names = _names_of(mesh)
    ddp_ignored_tensors(model)  # marks the tensors on the model's DDP ignore list
    ranks_of = {
        name: _ranks_of(p) for name, p in model.named_parameters() if isinstance(p, DTensor) and not is_ddp_ignored(p)
    }
    dimension = _dimension_of_replicas(mesh, ranks_of)
    replica = _ranks_at_same_coordinate(mesh, dimension)
    unreplicated = [name for name, ranks in ranks_of.items() if not ranks <= replica]
    for name in unreplicated:
        leave_alone(model.get_parameter(name))
    if unreplicated and dist.get_rank() == 0:
        logger.warning(
            "The parameters %s are sharded across replicas, so FSDP2 averages their gradients at every step, without "
            'compression. To replicate them, use fully_shard(..., mesh=mesh["%s"]).',
            short_repr(unreplicated),
            next(name for name in names if name != dimension),
        )
    return dimension


def refuse_other_wrappers(model: nn.Module) -> None:
    """Raise `ConfigError` for a model that is wrapped in FSDP1 or DDP."""
    if isinstance(model, FullyShardedDataParallel):
        raise ConfigError(
            "model must be sharded by FSDP2 for this function, which needs DTensors, got FSDP1. Use "
            "torch.distributed.fsdp.fully_shard, or remove the call and start the script with decent-opt run."
        )
    if isinstance(model, DistributedDataParallel):
        raise ConfigError(
            "model must be sharded by FSDP2, got DistributedDataParallel. Use decent_opt.integrations.ddp."
        )


def is_sharded_over_all_ranks(model: nn.Module) -> bool:
    """Return whether FSDP2, possibly with tensor parallelism, spreads one copy of the model over the world."""
    groups = fsdp_groups(model)
    if any(isinstance(group.mesh_info, DDPMeshInfo) for group in groups):
        return False
    parameters: list[Any] = [parameter.sharded_param for parameter in fsdp_parameters(groups)]
    covers_world = [p.device_mesh.size() == dist.get_world_size() for p in parameters]
    # Experts alone may cover the world while the rest of the model has replicas. Tensor parallelism adds a dimension.
    has_tensor_parallelism = any(p.device_mesh.ndim > 1 for p in compress(parameters, covers_world))
    return bool(parameters) and (all(covers_world) or has_tensor_parallelism)


def fsdp_states(model: nn.Module) -> list[FSDPState]:
    """Return FSDP2's state for each call of `fully_shard`, which may have covered several modules."""
    return list(dict.fromkeys(m._get_fsdp_state() for m in model.modules() if isinstance(m, FSDPModule)))


def fsdp_groups(model: nn.Module) -> list[FSDPParamGroup]:
    """Return FSDP2's parameter groups. The gradients of a group are reduced together in one flat buffer."""
    states = fsdp_states(model)
    FSDP.check(*states)
    groups = [group for state in states for group in _groups_of(state)]
    FSDP.check(*groups)
    FSDP.check(*fsdp_parameters(groups))
    return groups


def plain_scale_of(model: nn.Module) -> float:
    """Return the bytes that HSDP's all-reduce sends per byte of the trained parameters, under their mixed precision."""
    stored = 0
    reduced = 0
    for parameter in fsdp_parameters(fsdp_groups(model)):
        weight = parameter.sharded_param
        if weight.requires_grad and not is_ddp_ignored(weight):
            default = parameter.mp_policy.param_dtype if torch.__version__ < "2.15" else weight.grad_dtype
            dtype = parameter.mp_policy.reduce_dtype or default or weight.dtype
            stored += weight.numel() * weight.dtype.itemsize
            reduced += weight.numel() * dtype.itemsize
    return reduced / stored if stored else 1.0


def fsdp_parameters(groups: Iterable[FSDPParamGroup]) -> list[FSDPParam]:
    """Return FSDP2's record of each parameter in the groups."""
    return [parameter for group in groups for parameter in group.fsdp_params]


def _groups_of(state: FSDPState) -> list[FSDPParamGroup]:
    if hasattr(state, "_fsdp_param_groups"):
        return state._fsdp_param_groups
    group = state._fsdp_param_group  # Older versions of torch have at most one group per state.
    return [] if group is None else [group]


def _names_of(mesh: DeviceMesh) -> tuple[str, ...]:
    """Validate a mesh and return its dimension names."""
    if not isinstance(mesh, DeviceMesh):
        raise ConfigError(f"mesh must be a DeviceMesh from init_device_mesh(), got {mesh!r}.")
    names = mesh.mesh_dim_names
    if mesh.ndim < 2 or names is None:
        raise ConfigError(
            f"mesh must have at least two named dimensions, across and within replicas, got {mesh.ndim} named {names}. "
            f"Use {advised_mesh()}."
        )
    if mesh.size() != dist.get_world_size():
        raise ConfigError(f"mesh must contain all {dist.get_world_size()} ranks, got {mesh.size()}.")
    return names


def _ranks_at_same_coordinate(mesh: DeviceMesh, name: str) -> set[int]:
    """Return the ranks that have the same coordinate as this rank along the mesh dimension `name`."""
    dimension = (mesh.mesh_dim_names or ()).index(name)
    return set(mesh.mesh.select(dimension, mesh.get_local_rank(dimension)).flatten().tolist())


def _check_shard(name: str, parameter: Tensor) -> None:
    """Raise `ConfigError` unless rounds can mix this rank's shard of `parameter`, or need not."""
    if parameter.is_meta:
        raise ConfigError(f"model must have its weights loaded or initialized, got {name} on meta.")
    if not parameter.requires_grad:
        return
    if not isinstance(parameter, DTensor):
        raise ConfigError(
            f"model must be fully sharded, but {name} is not sharded. Call fully_shard on the root module too. To "
            'train its ignored_params, use algorithm="allreduce".'
        )
    if all(placement.is_replicate() for placement in parameter.placements):
        raise ConfigError(
            f"model must be sharded, got {name} placed as {parameter.placements}, so every rank holds all of it. Use "
            "fully_shard, or DistributedDataParallel with decent_opt.integrations.ddp."
        )


def _ranks_of(parameter: DTensor) -> set[int]:
    """Return the ranks that hold a shard of `parameter` for this rank's replica."""
    ranks = parameter.device_mesh.mesh
    if parameter.placements[0].is_replicate():  # HSDP: the first mesh dimension spans the replicas
        ranks = ranks[parameter.device_mesh.get_local_rank(0)]
    return set(ranks.flatten().tolist())


def _dimension_of_replicas(mesh: DeviceMesh, shared: dict[str, set[int]]) -> str:
    """Return the name of the mesh dimension along which parameters are replicated.

    A parameter that has copies may be sharded only over the other dimensions.
    """
    names: tuple[str, ...] = mesh.mesh_dim_names or ()
    if not shared:
        raise Unsupported("model must have parameters that are replicated, got only parameters that DDP ignores.")
    without = {dimension: _ranks_at_same_coordinate(mesh, dimension) for dimension in names}
    over = {name: {d for d in names if ranks <= without[d]} for name, ranks in shared.items()}
    copies_over = {name: dimensions for name, dimensions in over.items() if dimensions}
    if not copies_over:
        ranks = sorted(next(iter(shared.values())))
        raise Unsupported(
            f"mesh must have a dimension across replicas, but the model is sharded over ranks {ranks}. Use "
            f'fully_shard(..., mesh=mesh["{names[-1]}"]).'
        )
    possible = set(names).intersection(*copies_over.values())
    if not possible:
        raise _no_common_dimension_error(names, copies_over)
    nontrivial = [name for name in names if name in possible and mesh.size(names.index(name)) > 1]
    if len(nontrivial) > 1:
        raise Unsupported(
            f"mesh must have exactly one dimension that the model is not sharded over, got {nontrivial}. For pipeline "
            "stages, use decent_opt.integrations.ddp."
        )
    return nontrivial[0] if nontrivial else next(name for name in names if name in possible)


def _no_common_dimension_error(names: tuple[str, ...], copies_over: dict[str, set[str]]) -> ConfigError:
    """Build the error for parameters that share no replicate dimension, naming two of them."""
    other = next(name for name, dimensions in copies_over.items() if names[0] not in dimensions)
    one = next(name for name, dimensions in copies_over.items() if dimensions != copies_over[other])
    over = {name: " and ".join(f'"{d}"' for d in names if d not in copies_over[name]) for name in (one, other)}
    return Unsupported(
        f"mesh must have one dimension across replicas, got {one} sharded over {over[one]} and {other} over "
        f"{over[other]}. If the latter is not replicated, as with expert parallelism, list all such parameters: "
        f'DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["{other}"])'
    )


def _reset_if_moved(parameter: Any) -> None:
    """Call FSDP2's `reset_sharded_param` only for a shard that has new memory, as newer versions of torch do.

    Older ones reallocate every padded shard in the first forward pass, so the optimizer would update a stale copy.
    """
    current = getattr(parameter._module_info.module, parameter._module_info.param_name)
    address = parameter._sharded_param_data.untyped_storage().data_ptr()
    if current is not parameter.sharded_param or current._local_tensor.untyped_storage().data_ptr() != address:
        type(parameter).reset_sharded_param(parameter)


def _disable_hsdp_all_reduce(model: nn.Module) -> None:
    """Restrict FSDP2's gradient reduction to the ranks of a replica, disabling HSDP's all-reduce across replicas.

    `set_requires_all_reduce(False)` cannot be used, because it holds back the reduced gradients until a later step.
    Instead, each module's mesh info is changed to that of plain FSDP.
    """
    # A mesh info that only `QuantizedReplicateGroup` has made hybrid has no size, and its factor counts one replica.
    replicas = {
        group: getattr(group.mesh_info, "replicate_mesh_size", 1)
        for group in fsdp_groups(model)
        if isinstance(group.mesh_info, HSDPMeshInfo)
    }
    for group in replicas:
        # All users of the mesh info share this object, and it has the fields of both classes.
        group.mesh_info.__class__ = FSDPMeshInfo
    _adjust_divide_factors(replicas)
    for module in model.modules():
        if isinstance(module, FSDPModule) and hasattr(module, "set_gradient_divide_factor"):
            groups = _groups_of(module._get_fsdp_state())
            if own := {group: replicas[group] for group in groups if group in replicas}:
                Replacements().after(module, "set_gradient_divide_factor", partial(_adjust_divide_factors, own))


def _adjust_divide_factors(replicas: dict[FSDPParamGroup, int]) -> None:
    """Divide a script's factors by the number of replicas, because rounds average where HSDP's all-reduce summed."""
    for group, count in replicas.items():
        if (factor := getattr(group, "gradient_divide_factor", None)) is not None:
            group.gradient_divide_factor = factor / count
