"""Replace Accelerate's FSDP2 loader, which broadcasts rank 0's whole model and then scatters it.

    1. each host's first rank checksums the weights that transformers has loaded there
    2. a weight that all of them share is broadcast inside each host, and any other from rank 0
    3. each rank cuts out its shard, and keeps those that it will cache

Accelerate uses this loader with `cpu_ram_efficient_loading`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import accelerate.accelerator
import torch
import torch.distributed as dist
from accelerate.utils import fsdp_utils
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

from decent_opt._patching import replaced
from decent_opt._private_api import FSDP, FSDP_EXPORT, PROCESS_GROUPS
from decent_opt.allreduce.sharded.differences import to_integers
from decent_opt.allreduce.sharded.group import ShardGroup, shard_group
from decent_opt.collectives.memory import MemoryPool
from decent_opt.config import DecentConfig
from decent_opt.exchange.loaded import keep_shards
from decent_opt.integrations._internal.broadcasts import checksum_of, is_readable
from decent_opt.monitoring.progress import Progress


def loading_on_every_host(config: DecentConfig, fills_cache: bool) -> AbstractContextManager[None]:
    """Return a context in which Accelerate takes a model's weights from each host's own copy."""
    if getattr(accelerate.accelerator.fsdp2_prepare_model, "func", None) is _prepare_model:  # A caller has done so.
        return nullcontext()
    prepare = partial(_prepare_model, accelerate.accelerator.fsdp2_prepare_model, config, fills_cache)
    return replaced(accelerate.accelerator, fsdp2_prepare_model=prepare)


def shard_like(full: Tensor, like: DTensor) -> Tensor:
    """Return this rank's part of a tensor that all ranks hold, on the mesh's device. Nothing is communicated."""
    mesh = like.device_mesh
    sharded = distribute_tensor(full.to(mesh.device_type, like.dtype), mesh, like.placements, src_data_rank=None)
    return sharded.clone()  # A view would keep the whole tensor in memory.


def _prepare_model(
    prepare: Callable[..., nn.Module], config: DecentConfig, fills_cache: bool, accelerator: Any, model: nn.Module
) -> nn.Module:
    is_whole = not any(isinstance(parameter, DTensor) for parameter in model.parameters())
    uses_loader = is_whole and accelerator.state.fsdp_plugin.cpu_ram_efficient_loading
    is_supported = FSDP.is_available() and PROCESS_GROUPS.is_available()
    if not (uses_loader and is_supported) or (world := shard_group(None, config)) is None:
        return prepare(accelerator, model)
    # Accelerate is about to drop the weights on all ranks but rank 0.
    own = model.state_dict() if 0 < world.rank == world.local_ranks[0] else {}
    load = partial(_load, fsdp_utils.fsdp2_load_full_state_dict, world, own, config if fills_cache else None)
    with replaced(fsdp_utils, fsdp2_load_full_state_dict=load):
        return prepare(accelerator, model)


@torch.no_grad()
def _load(
    plain: Callable[..., nn.Module],
    world: ShardGroup,
    own: dict[str, Tensor],
    cache_config: DecentConfig | None,
    accelerator: Any,
    model: nn.Module,
    full_sd: dict[str, Tensor],
    **options: Any,
) -> nn.Module:
    """Fill a sharded model on the meta device with rank 0's `full_sd`, one tensor at a time."""
    weights = full_sd if world.rank == 0 else own
    targets = model.state_dict()
    device = accelerator.device

    def read(name: str) -> Tensor:
        return weights[name].to(device).to(targets[name].dtype)

    # 1.
    names = [name for name in targets if is_readable(weights.get(name)) and weights[name].shape == targets[name].shape]
    checksums = dict(zip(names, to_integers(checksum_of(read(name)) for name in names), strict=True))
    by_rank = world.control.gather(checksums)
    if by_rank[0].keys() != targets.keys():  # such as torchao's tensor subclasses
        return plain(accelerator, model, full_sd, **options)
    differing = {name for name in targets for ranks in world.hosts if by_rank[ranks[0]].get(name) != by_rank[0][name]}

    progress = Progress("broadcasting weights that differ between hosts", sum(targets[n].nbytes for n in differing))
    keep = {} if cache_config is None else _keepers(model, cache_config)
    state = {}
    with world.host_broadcast() as broadcast_inside_host_:
        for name, target in targets.items():
            # 2.
            full = torch.empty(target.shape, dtype=target.dtype, device=device)
            if name in checksums:
                full.copy_(read(name))
            if name in differing:
                dist.broadcast(full, 0)
                progress.advance(full.nbytes, device)
            else:
                broadcast_inside_host_(full)
            # 3.
            state[name] = full
            if isinstance(target, DTensor):
                state[name] = shard_like(full, target).to("cpu" if options.get("cpu_offload") else device)
            if name in keep:
                keep[name](full)
    model.load_state_dict(state, assign=True)
    return model


def _keepers(model: nn.Module, config: DecentConfig) -> dict[str, Callable[[Tensor], None]]:
    """Return, for one name of each weight that is sharded across hosts, the function that keeps it. Collective."""
    # Every Trainer imports this module, but only those with FSDP2 may depend on its private API.
    from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters

    parameters: list[Any] = list(fsdp_parameters(fsdp_groups(model)))
    if not FSDP_EXPORT.is_available(*parameters):
        return {}
    names = {id(tensor): name for name, tensor in model.state_dict(keep_vars=True).items()}
    memory = MemoryPool(config, warns=False)

    def keep(parameter: Any, group: ShardGroup, full: Tensor) -> None:
        dtype = parameter.mp_policy.param_dtype if full.is_floating_point() else None
        keep_shards(parameter, full.to(dtype or full.dtype), parameter._sharded_param_data.numel(), group, memory)

    keepers: dict[str, Callable[[Tensor], None]] = {}
    for parameter in parameters:
        weight = parameter.sharded_param
        is_by_rows = id(weight) in names and weight.placements[-1] == Shard(0)
        if is_by_rows and (group := shard_group(parameter.mesh_info.shard_process_group, config)) is not None:
            keepers[names[id(weight)]] = partial(keep, parameter, group)
    return keepers
