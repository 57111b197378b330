"""Run an unmodified FSDP2 script. Its collectives are replaced at the first forward pass, when it has its weights.

By default the script's mesh is kept. With `shard_group_size` or another method, `fully_shard` gets a mesh of shard
groups in place of a one-dimensional mesh of all ranks, and the script sees an ordinary HSDP model.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial, wraps
from types import TracebackType
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from decent_opt._patching import patch
from decent_opt._private_api import LAUNCHER_FSDP
from decent_opt.config.merge import merge
from decent_opt.config.switches import MEET
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.distributed import (
    add_memory_advice,
    group_size,
    mesh_of_shard_groups,
    shard_ranks,
)
from decent_opt.integrations._internal.fallback import is_left_plain
from decent_opt.integrations._internal.hugging_face.sharding import is_preparing_by_host
from decent_opt.launcher.callers import calling_integration
from decent_opt.launcher.decision import (
    plain_if_unsupported,
    train_plain,
)
from decent_opt.launcher.messages import (
    announce,
    tell_one_shard_group,
    tell_replaced,
    tell_state_is_unsaved,
)
from decent_opt.monitoring.activity import record_active
from decent_opt.monitoring.process import process

REPLICATE_MODULE = "torch.distributed._composable.replicate_with_fsdp"

# For each world, the meshes of hosts by device type and requested shard group size.
_meshes: WeakKeyDictionary[Any, dict[tuple[str, int | None], DeviceMesh]] = WeakKeyDictionary()


def patch_fully_shard(fsdp: Any) -> None:
    """Make `fully_shard` attach its adapter, and form shard groups if the options need them."""
    original = fsdp.fully_shard
    shard = partial(_apply, original)

    @wraps(original)
    def fully_shard(module: Any, *, mesh: DeviceMesh | None = None, **kwargs: Any) -> Any:
        caller = calling_integration()
        if caller == "decent_opt" or is_preparing_by_host() or MEET in os.environ:
            return original(module, mesh=mesh, **kwargs)
        has_mesh_dims = kwargs.get("dp_mesh_dims") is not None
        if merge().keeps_sharding and (caller or has_mesh_dims or not _has_replicas(mesh)):
            return shard(partial(_connect_as_sharded, announces=caller is None), module, mesh=mesh, **kwargs)
        if caller or has_mesh_dims:
            return original(module, mesh=mesh, **kwargs)
        mesh = _default_mesh() if mesh is None else mesh
        if mesh.size() < dist.get_world_size():  # The script has arranged its replicas itself.
            return original(module, mesh=mesh, **kwargs)
        hosts = _mesh_of_hosts(mesh.device_type) if mesh.ndim == 1 else None
        if hosts is not None and (hosts.size(0) > 1 or merge().has_rounds):  # `decentralize` needs both dimensions.
            mesh = hosts
            ranks = kwargs.get("reshard_after_forward")
            if type(ranks) is int and ranks > 0 and mesh.size(1) % ranks:  # It must divide the number of shards.
                kwargs["reshard_after_forward"] = True
        if merge().has_rounds:  # The script must call `decentralize`, which `optimizers.py` checks.
            return original(module, mesh=mesh, **kwargs)
        return shard(partial(_connect, mesh=mesh), module, mesh=mesh, **kwargs)

    # The module under `_composable` is the function's former home.
    for name in ("fsdp", "fsdp._fully_shard", "_composable.fsdp"):
        if (home := f"torch.distributed.{name}") in sys.modules:
            patch(home, fully_shard=fully_shard)


def patch_replicate(home: Any) -> None:
    """Make FSDP2's `replicate` attach its adapter."""
    original = home.replicate

    @wraps(original)
    def replicate(module: Any, **kwargs: Any) -> Any:
        if MEET in os.environ:
            return original(module, **kwargs)
        return _apply(original, _connect_replicated, module, **kwargs)

    patch(REPLICATE_MODULE, replicate=replicate)


def _apply(original: Any, connect: Callable[..., None], module: Any, **kwargs: Any) -> Any:
    """Call torch's `fully_shard` or `replicate`, and arrange for `connect` to run before the first forward pass."""
    result = original(module, **kwargs)
    modules = [module] if isinstance(module, nn.Module) else module
    state = original.state(modules[0])
    try:
        LAUNCHER_FSDP.check(state)
    except Unsupported as error:
        train_plain("The FSDP2 model", error, *modules)  # Its root is not known yet.
        return result
    record_active()  # The script may step its optimizer, or end, before the first forward pass.
    vars(state)["_lazy_init"] = partial(_before_forward, state, connect)
    return result


def _has_replicas(mesh: DeviceMesh | None) -> bool:
    """Return whether this is a named HSDP mesh of all ranks, with more than one replica."""
    if mesh is None or mesh.ndim == 1 or mesh.mesh_dim_names is None:
        return False
    return mesh.size(0) > 1 and mesh.size() == dist.get_world_size()


def _default_mesh() -> DeviceMesh:
    """Return the mesh that `fully_shard` uses if it is given none."""
    if not dist.is_initialized():
        dist.init_process_group()
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    return init_device_mesh(device.type, (dist.get_world_size(),))


def _mesh_of_hosts(device_type: str) -> DeviceMesh:
    """Return the mesh with one row per shard group. The first call is collective."""
    meshes = _meshes.setdefault(dist.group.WORLD, {})
    size = group_size(merge())
    if (device_type, size) not in meshes:
        groups = shard_ranks(size)
        meshes[device_type, size] = mesh_of_shard_groups(device_type, groups, ("replicate", "shard"))
        patch("sys", excepthook=partial(_report_with_advice, sys.excepthook, len(groups[0]), dist.get_world_size()))
    return meshes[device_type, size]


def _report_with_advice(
    report: Callable[..., object],
    shards: int,
    world: int,
    kind: type[BaseException],
    error: BaseException,
    traceback: TracebackType | None,
) -> None:
    """Report an uncaught exception. Memory may run out anywhere in the script's loop, so nothing else sees it."""
    if isinstance(error, torch.OutOfMemoryError):
        add_memory_advice(error, shards, world)
    report(kind, error, traceback)


def _before_forward(state: Any, connect: Callable[..., None]) -> None:
    """Run FSDP2's lazy initialization, which makes the first module that is called the root of its model."""
    becomes_root = state._is_root is None
    type(state)._lazy_init(state)
    model = state._modules[0]
    if becomes_root and not is_left_plain(model):
        # The first pass may be an evaluation.
        with torch.inference_mode(False), torch.no_grad(), plain_if_unsupported(model):
            connect(model)


def _connect_as_sharded(model: nn.Module, announces: bool, verb: str = "sharded") -> None:
    """Replace the collectives on the script's mesh, unless an integration has. Collective over the model's ranks."""
    from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded

    if attachment_of(model) is None:
        attachment = compress_as_sharded(model, merge().for_shards())
        if announces and not process.served_optimizers:
            announce(attachment, type(model).__name__, f", {verb} by FSDP2")


def _connect_replicated(model: nn.Module) -> None:
    """Replace the all-reduce of FSDP2's `replicate`. Collective over the model's ranks.

    Raises:
        ConfigError: If the options need shard groups.
    """
    from decent_opt.integrations._internal.fsdp.allreduce import uses_own_all_reduce

    config = merge().for_shards()
    if config.keeps_sharding:
        _connect_as_sharded(model, announces=True, verb="replicated")
    elif any(parameter.requires_grad for parameter in model.parameters()) and uses_own_all_reduce(model):
        raise ConfigError(
            'algorithm must be "allreduce" or "sparse" without shard_group_size for a model under replicate(), got '
            f"{config.given()}. Use DistributedDataParallel or fully_shard for these options."
        )


def _connect(model: nn.Module, mesh: DeviceMesh) -> None:
    """Replace the all-reduce between the model's replicas, unless the script has done so itself. Collective."""
    from decent_opt.integrations._internal.fsdp.allreduce import (
        groups_by_replicas,
        quantize_all_reduce,
        uses_own_all_reduce,
    )

    name = type(model).__name__
    if mesh.ndim == 1 or mesh.size(0) == 1:
        tell_one_shard_group(name, "FSDP2")
        return
    if attachment_of(model) is not None or not uses_own_all_reduce(model):
        return
    config = merge()
    if config.keeps_sharding and len(groups_by_replicas(model)) > 1:  # Experts may have replicas of their own.
        _connect_as_sharded(model, announces=True)
    else:
        allreduce = quantize_all_reduce(model, mesh=mesh, config=config)
        allreduce.monitor.report.is_tunable = False  # The optimizer is unknown, and may not be able to step shards.
        what = f"{name} with FSDP2 in {mesh.size(0)} shard groups"
        tell_replaced(what, mesh.size(), [], config, monitor=allreduce.monitor)
        if allreduce.blocks is not None:
            tell_state_is_unsaved()
