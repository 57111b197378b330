"""Gather one unit of FSDP2 or FSDP1 outside a pass, for `export.py`."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from itertools import accumulate, compress, pairwise
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.tensor import DTensor, Replicate

from decent_opt._private_api import FSDP1_EXPORT, FSDP_EXPORT
from decent_opt.errors import Unsupported
from decent_opt.integrations._internal.broadcasts import is_readable
from decent_opt.integrations._internal.fsdp.collectives import padded_shard
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups

Place = tuple[nn.Module, str]  # a module, and the name of its attribute


class Unit(Hashable, Protocol):
    """Parameters that one all-gather fetches."""

    device: torch.device
    is_flat: bool  # whether the weights are in a flat parameter, rather than in their modules

    def places(self) -> dict[Place, int]:
        """Return the index of the parameter in each place. A tied weight has several places."""

    def rounding_dtypes(self) -> set[torch.dtype]:
        """Return the dtypes of the all-gather that cannot represent the stored weights."""

    def gather(self, values: Mapping[int, Any], masters: Sequence[int]) -> dict[int, Tensor]:
        """Return whole copies of the values at these indices, which are None in a flat unit. Collective.

        All but the `masters` are cast as in a forward pass.
        """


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


def _forward_dtype(parameter: Any, stored: torch.dtype) -> torch.dtype:
    return (parameter.mp_policy.param_dtype or stored) if stored.is_floating_point else stored


def _cached_dtype(parameter: Any) -> torch.dtype:
    """Return the dtype of a parameter's all-gather, which a cast after the first forward pass does not change."""
    return _forward_dtype(parameter, getattr(parameter, "orig_dtype", parameter.sharded_param.dtype))


def _is_plain(tensor: Tensor) -> bool:
    """Return False for a subclass such as float8's, which FSDP2 gathers in a format of its own."""
    return is_readable((tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach())


class _FSDP2Unit:
    """Gathers the given tensors, without FSDP2's `unshard`, which would put its own parameters back into the model."""

    is_flat = False

    def __init__(self, group: Any) -> None:
        FSDP_EXPORT.check(group, *group.fsdp_params)
        self._group = group
        self._process_group: Any = getattr(group.mesh_info, "shard_process_group", None)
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

    def gather(self, values: Mapping[int, Any], masters: Sequence[int]) -> dict[int, Tensor]:
        parameters = self._group.fsdp_params
        tensors = {}
        for index, value in values.items():
            tensors[index] = value.detach().to(self.device)  # Offloaded shards visit the GPU one unit at a time.
            if index not in masters and _is_plain(value):
                tensors[index] = tensors[index].to(_forward_dtype(parameters[index], value.dtype))
        tensors |= self._through_cache(
            {i: tensor for i, tensor in tensors.items() if self._fits(parameters[i], tensor)}
        )
        return {index: whole(tensor) for index, tensor in tensors.items()}

    def _fits(self, parameter: Any, tensor: Tensor) -> bool:
        """Return whether a tensor can take a parameter's place in the all-gather. All ranks answer alike."""
        own = parameter.sharded_param
        return (
            isinstance(tensor, DTensor)
            and _is_plain(tensor)
            and tensor.dtype == _cached_dtype(parameter)
            and tensor.shape == (own.shape if parameter.is_dtensor else parameter._orig_size)
            and (tensor.device_mesh, tensor.placements) == (own.device_mesh, own.placements)
            and self._process_group in tensor.device_mesh.get_all_groups()
        )

    def _through_cache(self, tensors: dict[int, Any]) -> dict[int, Tensor]:
        """Replicate DTensors over FSDP2's ranks, or return none of them if this unit has no cache. Collective."""
        parameters = self._group.fsdp_params
        adapter = getattr(parameters[0], "decent_adapter", None)
        collectives = adapter.collectives_of(self._group) if adapter and tensors else None
        if collectives is None or not all(_is_plain(parameter._sharded_param_data) for parameter in parameters):
            return {}

        # The all-gather is lossless for any input. In the layout of training, it sends only what the cache lacks.
        shards = []
        for index, parameter in enumerate(parameters):
            local = tensors[index].to_local().flatten() if index in tensors else parameter._sharded_param_data
            shards.append(padded_shard(parameter, local.to(self.device).to(_cached_dtype(parameter))))
        if len({shard.dtype for shard in shards}) > 1:
            shards = [shard.view(torch.uint8) for shard in shards]
        own = torch.cat(shards)
        rows = own.new_empty(collectives.group.size, len(own))
        collectives.weights.gather_(rows.view(-1), [(parameters[0], len(own))], shard=own)
        collectives.weights.fast_path.forget_check()  # The cache may now differ from FSDP2's shards.

        columns = rows.split_with_sizes([len(shard) for shard in shards], dim=1)
        return {index: self._joined(parameters[index], tensor, columns[index]) for index, tensor in tensors.items()}

    def _joined(self, parameter: Any, tensor: DTensor, rows: Tensor) -> Tensor:
        """Join the ranks' padded shards of a tensor. Any tensor-parallel sharding remains."""
        shards = rows.contiguous().view(tensor.dtype).view(len(rows), *parameter.padded_sharded_param_size)
        dim = parameter.fsdp_placement.dim
        local = torch.cat(shards.unbind(), dim).narrow(dim, 0, parameter._orig_size[dim]).contiguous()
        placements = list(tensor.placements)
        placements[tensor.device_mesh.get_all_groups().index(self._process_group)] = Replicate()
        return DTensor.from_local(local, tensor.device_mesh, placements, shape=tensor.shape, stride=tensor.stride())


class _FSDP1Unit:
    is_flat = True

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

    def gather(self, values: Mapping[int, Any], masters: Sequence[int]) -> dict[int, Tensor]:
        handle = self._handle
        runtime: Any = fsdp._runtime_utils
        is_sharded = handle.uses_sharded_strategy
        if is_sharded and not handle.needs_unshard():  # An evaluation leaves units gathered, as with FSDP2.
            runtime._reshard(self._wrapper, handle, True)
        stream = torch.get_device_module(handle.device).current_stream()
        runtime._unshard(self._wrapper, handle, stream, stream)
        weights = {index: whole(view) for index, view in enumerate(handle._get_unflat_views()) if index in values}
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
