"""Gather one unit of FSDP2 or FSDP1 outside a pass, as its forward pass would, for `export.py`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from itertools import accumulate, compress, pairwise
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.tensor import DTensor

from decent_opt._patching import replaced
from decent_opt._private_api import FSDP1_EXPORT, FSDP_EXPORT
from decent_opt.errors import Unsupported
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups

Place = tuple[nn.Module, str]  # a module, and the name of its attribute


class Unit(Protocol):
    """Parameters that one all-gather fetches."""

    device: torch.device

    def places(self) -> dict[Place, int]:
        """Return the index of the parameter in each place. A tied weight has several places."""

    def rounding_dtypes(self) -> set[torch.dtype]:
        """Return the dtypes of the all-gather that cannot represent the stored weights."""

    def gather(self, masters: Sequence[int]) -> list[Tensor]:
        """Return copies of the whole parameters, and for the indices in `masters` their stored values. Collective."""


@torch.inference_mode(False)  # FSDP1 allocates lasting buffers here.
def units_of(model: nn.Module) -> list[Unit]:
    """Return a model's units, in the same order on all ranks."""
    units: list[Unit] = [_FSDP2Unit(group) for group in fsdp_groups(model)]
    wrappers: list[Any] = [module for module in model.modules() if isinstance(module, fsdp.FullyShardedDataParallel)]
    inside = {id(parameter) for wrapper in wrappers for parameter in wrapper.parameters()}
    if any(getattr(p, "_fsdp_flattened", False) and id(p) not in inside for p in model.parameters()):
        raise Unsupported("model must be the outermost FullyShardedDataParallel, got a module inside it.")
    for wrapper in wrappers:
        FSDP1_EXPORT.check(wrapper)
        fsdp._runtime_utils._lazy_init(wrapper, wrapper)  # The first one becomes the root, as in `state_dict()`.
    return units + [_FSDP1Unit(wrapper) for wrapper in wrappers if wrapper._handle is not None]


def is_wrapper(module: nn.Module) -> bool:
    """Return whether a module only wraps another, for FSDP1 or for activation checkpointing."""
    return isinstance(module, fsdp.FullyShardedDataParallel) or "_checkpoint_wrapped_module" in module._modules


def whole(tensor: Tensor) -> Tensor:
    """Return a copy of a tensor, including the parts that other ranks have. Collective for a DTensor."""
    tensor = tensor.detach()
    if not isinstance(tensor, DTensor):
        return tensor.clone()
    on_device: Any = tensor.to(tensor.device_mesh.device_type)
    gathered: Tensor = on_device.full_tensor()
    return gathered.clone() if gathered.data_ptr() == tensor.to_local().data_ptr() else gathered


def _rounding(stored: torch.dtype, gathered: torch.dtype | None) -> set[torch.dtype]:
    if gathered is None or not stored.is_floating_point or torch.promote_types(stored, gathered) == gathered:
        return set()
    return {gathered}


class _FSDP2Unit:
    def __init__(self, group: Any) -> None:
        FSDP_EXPORT.check(group, *group.fsdp_params)
        self._group = group
        self.device = group.device

    def places(self) -> dict[Place, int]:
        places = {}
        for index, parameter in enumerate(self._group.fsdp_params):
            info = parameter._module_info
            places[info.module, info.param_name] = index
            places |= dict.fromkeys(zip(info.shared_modules, info.shared_param_names, strict=True), index)
        return places

    def rounding_dtypes(self) -> set[torch.dtype]:
        parameters = self._group.fsdp_params
        return {dtype for p in parameters for dtype in _rounding(p.sharded_param.dtype, p.mp_policy.param_dtype)}

    def gather(self, masters: Sequence[int]) -> list[Tensor]:
        group = self._group
        group.reshard()  # An evaluation leaves the root gathered, and the shards may have changed since.
        group.lazy_init()
        with ExitStack() as staged:
            for parameter in group.fsdp_params:
                shard = parameter._sharded_param_data
                if shard.device.type != group.device.type:  # Offloaded shards visit the GPU one unit at a time.
                    on_device = shard.to(group.device, non_blocking=True)
                    staged.enter_context(replaced(parameter, _sharded_param_data=on_device))
            group.unshard()
            group.wait_for_unshard()
        weights = []
        for index, parameter in enumerate(group.fsdp_params):
            # An extension such as float8 gathers something other than the rounded weight.
            is_master = index in masters or hasattr(parameter._sharded_local_tensor, "fsdp_pre_all_gather")
            weights.append(whole(parameter.sharded_param if is_master else parameter.unsharded_param))
        group.reshard()
        return weights


class _FSDP1Unit:
    def __init__(self, wrapper: Any) -> None:
        FSDP1_EXPORT.check(wrapper._handle, wrapper._handle.flat_param)
        self._wrapper = wrapper
        self._handle = wrapper._handle
        self.device = self._handle.device

    def places(self) -> dict[Place, int]:
        flat = self._handle.flat_param
        places = {(info.module, info.param_name): index for index, info in enumerate(flat._param_infos)}
        for tie in flat._shared_param_infos:
            places[tie.module, tie.param_name] = places[tie.prim_module, tie.prim_param_name]
        return places

    def rounding_dtypes(self) -> set[torch.dtype]:
        return _rounding(self._handle.flat_param._local_shard.dtype, self._handle._fwd_bwd_param_dtype)

    def gather(self, masters: Sequence[int]) -> list[Tensor]:
        handle = self._handle
        runtime: Any = fsdp._runtime_utils
        is_sharded = handle.uses_sharded_strategy
        if is_sharded and not handle.needs_unshard():  # An evaluation leaves units gathered, as with FSDP2.
            runtime._reshard(self._wrapper, handle, True)
        stream = torch.get_device_module(handle.device).current_stream()
        runtime._unshard(self._wrapper, handle, stream, stream)
        weights = [whole(view) for view in handle._get_unflat_views()]
        runtime._reshard(self._wrapper, handle, is_sharded)
        if masters:
            views = list(handle._get_unflat_views(self._flat_masters(masters)))
            for index in masters:
                weights[index] = whole(views[index])
        return weights

    def _flat_masters(self, indices: Sequence[int]) -> Tensor:
        """Return the whole flat parameter, of which only these parameters are filled in.

        Their owners broadcast them, because `summon_full_params` would send the whole unit for one small weight.
        """
        handle = self._handle
        flat = handle.flat_param
        shard = flat._local_shard.to(handle.device, non_blocking=True)
        if not handle.uses_sharded_strategy:
            return shard
        bounds = list(accumulate(flat._numels_with_padding, initial=0))
        spans = list(compress(pairwise(bounds), (not is_padding for is_padding in flat._is_padding_mask)))
        width = len(shard)
        values = shard.new_empty(handle.world_size * width)
        values.view(-1, width)[handle.rank].copy_(shard)
        for index in indices:
            start, stop = spans[index]
            for owner in range(start // width, -(-stop // width)):
                part = values[max(start, owner * width) : min(stop, (owner + 1) * width)]
                dist.broadcast(part, group=handle.process_group, group_src=owner)
        return values[: bounds[-1]]
