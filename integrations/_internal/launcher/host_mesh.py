"""Hide from an unmodified FSDP2 script that local steps have replaced its mesh of all ranks, or else stop it.

The mesh of a parameter still answers with the script's rank and group. Its shard, though, is one of a host's, and so
appears once per host. `to_local()` therefore marks its result, and the mark passes to what is computed from it. The
script may use such tensors on its own rank, as for a moving average, but neither combine nor save them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from decent_opt._patching import once, patch
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher_state import script


class HostShard(Tensor):
    """A local shard on a replaced mesh, or a floating-point value that was computed from one."""

    __module__ = "torch.decent_opt"  # wandb recognizes tensors by their module.

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "__module__", None) == dist.all_reduce.__module__ and _counts_each_host(func, kwargs):
            _refuse(f"{func.__name__} over all ranks")
        with torch._C.DisableTorchFunctionSubclass():
            return tree_map_only(Tensor, _marked, func(*args, **kwargs))

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        _refuse("a file or a pickle")

    def __deepcopy__(self, memo: Any) -> Tensor:
        return self.detach().clone()


def hide_mesh(mesh: DeviceMesh) -> None:
    """Treat this mesh of hosts as one that the script has not asked for."""
    script.hidden_meshes.add(mesh)
    _patch_dtensors()


@once
def _patch_dtensors() -> None:
    to_local = DTensor.to_local
    from_local = DTensor.from_local
    get_shard = DTensor.__get_tensor_shard__

    @wraps(to_local)
    def to_marked(self: DTensor, **kwargs: Any) -> Tensor:
        local = to_local(self, **kwargs)
        # A script that calls decent-opt itself has no such transport, and knows its layout.
        is_hidden = self.device_mesh in script.hidden_meshes and self.device_mesh in script.replica_transports
        return _marked(local) if is_hidden and not self.placements[1].is_replicate() else local

    @wraps(from_local)
    def from_marked(local_tensor: Tensor, *args: Any, **kwargs: Any) -> DTensor:
        return from_local(_unmarked(local_tensor), *args, **kwargs)

    @wraps(get_shard)
    def get_unmarked(self: DTensor, index: Any) -> Any:  # `torch.distributed.checkpoint` knows the layout.
        return _unmarked(get_shard(self, index))

    patch(
        "torch.distributed.tensor.DTensor",
        to_local=to_marked,
        from_local=staticmethod(from_marked),
        __get_tensor_shard__=get_unmarked,
    )
    patch(
        "torch.distributed.device_mesh.DeviceMesh",
        get_group=_as_one_dimension(DeviceMesh.get_group, lambda: dist.group.WORLD),
        get_local_rank=_as_one_dimension(DeviceMesh.get_local_rank, dist.get_rank),
    )


def _as_one_dimension(method: Callable[..., Any], of_all_ranks: Callable[[], Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: DeviceMesh, mesh_dim: int | str | None = None) -> Any:
        return of_all_ranks() if mesh_dim is None and self in script.hidden_meshes else method(self, mesh_dim)

    return call


def _counts_each_host(collective: Callable[..., Any], kwargs: dict[str, Any]) -> bool:
    """Return whether the result of a collective changes because each shard appears once per host."""
    if collective.__name__ == "broadcast" or kwargs.get("op") in (dist.ReduceOp.MAX, dist.ReduceOp.MIN):
        return False
    return dist.get_world_size(kwargs.get("group")) == dist.get_world_size()


def _marked(tensor: Tensor) -> Tensor:
    # Flags, such as whether a gradient is finite, mean the same in any layout.
    return tensor.as_subclass(HostShard) if type(tensor) is Tensor and tensor.is_floating_point() else tensor


def _unmarked(tensor: Tensor) -> Tensor:
    return tensor.as_subclass(Tensor) if type(tensor) is HostShard else tensor


def _refuse(destination: str) -> NoReturn:
    raise ConfigError(
        'algorithm must be "allreduce" for a script that expects one model to be sharded over all ranks, got local '
        f"steps, with a whole model on each host, and a result of to_local() in {destination}. Otherwise, use "
        'full_tensor() or torch.distributed.checkpoint, or set shard_group_size="host" to accept this layout.'
    )
