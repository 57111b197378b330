"""Which ranks hold a replica in shards, and which hold the same shard of other replicas: known for each parameter.

sharded inside a replica           it has copies in the others, which rounds mix
sharded across replicas            there is one of it; FSDP2 averages its gradients, and rounds leave it alone
"""

from __future__ import annotations

import logging
import os

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, HSDPMeshInfo
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt.communication import ShardedHosts
from decent_opt.config import short_repr
from decent_opt.errors import ConfigError
from decent_opt.state.ddp_ignored import ddp_ignored_tensors, is_ddp_ignored, leave_alone

logger = logging.getLogger(__name__)


def advised_mesh() -> str:
    """How to make one for these ranks."""
    gpus = int(os.environ.get("LOCAL_WORLD_SIZE", "0"))
    sizes = f"{dist.get_world_size() // gpus}, {gpus}" if gpus else "hosts, gpus"
    return f'init_device_mesh(device, ({sizes}), mesh_dim_names=("replicate", "shard"))'


def mesh_of(model: nn.Module) -> DeviceMesh:
    """The mesh that a model is sharded over, where that has replicas (HSDP).

    Raises:
        ConfigError: it has none.
    """
    meshes = [
        p.device_mesh
        for p in model.parameters()
        if isinstance(p, DTensor) and p.device_mesh.ndim > 1 and p.placements[0].is_replicate()
    ]
    if not meshes:
        raise ConfigError(
            "mesh: allowed is None with a model that fully_shard was given a mesh of replicas and shards for, got "
            f"another one; use fully_shard(..., mesh={advised_mesh()})"
        )
    return max(meshes, key=lambda mesh: mesh.ndim)  # with tensor parallelism some parameters know more


def shard_groups(model: nn.Module, mesh: DeviceMesh) -> ShardedHosts:
    """This rank's groups: its replica's ranks, and those that hold the same shard of the other replicas.

    Parameters without copies are marked as those that rounds leave alone. A model that is sharded over a mesh of both
    (HSDP) averages gradients across replicas no more.

    Raises:
        ConfigError: the mesh has not one dimension across replicas; the message says what to do.
    """
    names = _names_of(mesh)
    if isinstance(model, FullyShardedDataParallel):
        raise ConfigError("model: sharded by FSDP1; use torch.distributed.fsdp.fully_shard, which is FSDP2")
    if isinstance(model, DistributedDataParallel):
        raise ConfigError("model: DistributedDataParallel holds whole replicas; use decent_opt.integrations.ddp")
    ddp_ignored_tensors(model)  # marks what the model names
    ranks_of = {name: _ranks_of(name, p, mesh) for name, p in model.named_parameters()}
    if not ranks_of or not isinstance(model, FSDPModule):
        raise ConfigError("model: allowed is one that torch.distributed.fsdp.fully_shard has sharded, as a whole")
    inter_node = _dimension_of_replicas(model, mesh, ranks_of)
    replica = _ranks_without(mesh, inter_node)
    apart = [name for name, p in model.named_parameters() if not is_ddp_ignored(p) and not ranks_of[name] <= replica]
    for name in apart:
        leave_alone(model.get_parameter(name))
    intra_node = [name for name in names if name != inter_node]
    if apart and dist.get_rank() == 0:
        logger.warning(
            "%s: sharded over other ranks than those of one replica, so FSDP2 averages gradients there at every step, "
            'and rounds leave them alone; what is to be mixed needs fully_shard(..., mesh=mesh["%s"])',
            *(short_repr(apart), intra_node[0]),
        )
    _average_inside_alone(model)
    group = mesh.get_group(intra_node[0]) if len(intra_node) == 1 else mesh[tuple(intra_node)]._flatten().get_group()
    return ShardedHosts(group, mesh.get_group(inter_node))


def _names_of(mesh: DeviceMesh) -> tuple[str, ...]:
    if not isinstance(mesh, DeviceMesh):
        raise ConfigError(f"mesh: allowed is a DeviceMesh, as init_device_mesh() returns it, got {mesh!r}")
    names = mesh.mesh_dim_names
    if mesh.ndim < 2 or names is None:
        raise ConfigError(
            f"mesh: allowed is one of two named dimensions or more, across replicas and inside, got {mesh.ndim} named "
            f"{names}; use {advised_mesh()}"
        )
    if mesh.size() != dist.get_world_size():
        raise ConfigError(f"mesh: allowed is one of all {dist.get_world_size()} ranks, got {mesh.size()}")
    return names


def _ranks_without(mesh: DeviceMesh, name: str) -> set[int]:
    """Those that this rank reaches over all dimensions but one."""
    dimension = (mesh.mesh_dim_names or ()).index(name)
    return set(mesh.mesh.select(dimension, mesh.get_local_rank(dimension)).flatten().tolist())


def _ranks_of(name: str, parameter: Tensor, mesh: DeviceMesh) -> set[int]:
    """Those that hold a part of it for this rank's replica."""
    if not isinstance(parameter, DTensor):
        raise ConfigError(f"model: {name} is not sharded; call fully_shard on the whole model, too")
    if all(placement.is_replicate() for placement in parameter.placements):
        raise ConfigError(
            f"model: {name} is placed as {parameter.placements}, so every rank holds all of it; use fully_shard, or "
            "DistributedDataParallel with decent_opt.integrations.ddp"
        )
    if parameter.device.type != mesh.device_type:
        raise ConfigError(
            f"model: {name} is on {parameter.device.type}, its mesh on {mesh.device_type}; allowed are parameters "
            "with values on the mesh's device, without an offload policy"
        )
    ranks = parameter.device_mesh.mesh
    if parameter.placements[0].is_replicate():  # of HSDP, whose first dimension goes across replicas
        ranks = ranks[parameter.device_mesh.get_local_rank(0)]
    return set(ranks.flatten().tolist())


def _dimension_of_replicas(model: nn.Module, mesh: DeviceMesh, ranks_of: dict[str, set[int]]) -> str:
    """The one over which parameters have copies: what has some is sharded over all others at most."""
    names: tuple[str, ...] = mesh.mesh_dim_names or ()
    shared = {name: ranks_of[name] for name, p in model.named_parameters() if not is_ddp_ignored(p)}
    if not shared:
        raise ConfigError("model: allowed is one of which replicas have copies, got one that DDP is to ignore")
    without = {dimension: _ranks_without(mesh, dimension) for dimension in names}
    over = {name: {d for d in names if ranks <= without[d]} for name, ranks in shared.items()}
    copies_over = {name: dimensions for name, dimensions in over.items() if dimensions}
    if not copies_over:
        ranks = sorted(next(iter(shared.values())))
        raise ConfigError(
            f"mesh: the model is sharded over ranks {ranks}, so none of its dimensions goes across replicas; use "
            f'fully_shard(..., mesh=mesh["{names[-1]}"])'
        )
    possible = set(names).intersection(*copies_over.values())
    if not possible:
        raise _two_ways(names, copies_over)
    longer = [name for name in names if name in possible and mesh.size(names.index(name)) > 1]
    if len(longer) > 1:
        raise ConfigError(
            f"mesh: allowed is one over all of whose dimensions but one the model is sharded, got {longer} over which "
            "it is not; stages of a pipeline are mixed by decent_opt.integrations.ddp"
        )
    return longer[0] if longer else next(name for name in names if name in possible)


def _two_ways(names: tuple[str, ...], copies_over: dict[str, set[str]]) -> ConfigError:
    """For parameters that have no dimension of copies in common: names two of them."""
    other = next(name for name, dimensions in copies_over.items() if names[0] not in dimensions)
    one = next(name for name, dimensions in copies_over.items() if dimensions != copies_over[other])
    over = {name: " and ".join(f'"{d}"' for d in names if d not in copies_over[name]) for name in (one, other)}
    return ConfigError(
        f"mesh: allowed is one with one dimension across replicas, got {one} over {over[one]} and {other} over "
        f"{over[other]}; if the latter has no copies, as an expert may have none, name all that is like it: "
        f'DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["{other}"])'
    )


def _average_inside_alone(model: nn.Module) -> None:
    """Let FSDP2 reduce gradients inside a replica, also where it would average them across replicas, too (HSDP).

    `set_requires_all_reduce(False)` does not do it: what is reduced then waits for a later step. So a module is told
    that its mesh has shards alone.
    """
    for module in model.modules():
        state = module._get_fsdp_state() if isinstance(module, FSDPModule) else None
        groups = getattr(state, "_fsdp_param_groups", [getattr(state, "_fsdp_param_group", None)])
        for info in (group.mesh_info for group in groups if group is not None):
            if isinstance(info, HSDPMeshInfo):
                # All that asks shares this object, which has the fields of both classes.
                info.__class__ = FSDPMeshInfo  # type: ignore[assignment]
