"""Locate the original parameters in a unit's flat parameter, which FSDP1 cuts into equal shards at any element."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn

from decent_opt._private_api import FSDP1_SHARDS
from decent_opt.allreduce.sharded.layout import BufferLayout, FlatPart, matrices_of_parts
from decent_opt.compression.tiles import Matrix
from decent_opt.replica.weight_size import Weight

Parameters = tuple[tuple[int, torch.Size], ...]  # their offsets and shapes


def gradient_layout(handle: Any, trained: Parameters, ranks: int, width: int, dtype: torch.dtype) -> BufferLayout:
    """Locate the trained parameters in a unit's padded flat gradient, of which each rank owns `width` elements."""
    # FSDP1 sums micro-batches in the dtype of the master weights, whatever it reduces in.
    accumulation_dtype = torch.promote_types(handle.flat_param._local_shard.dtype, dtype)
    return BufferLayout.flat(_parts(handle, trained), ranks, width, dtype, accumulation_dtype)


def matrices_in(handle: Any, shard: Tensor) -> dict[Matrix, Hashable]:
    """Locate the trained parameters' gradients in this rank's shard, which is the whole gradient with `NO_SHARD`."""
    first = handle.rank * len(shard) if handle.uses_sharded_strategy else 0
    return matrices_of_parts(_parts(handle, trained_parameters(handle)), first, len(shard))


def stepped_tensors(handle: Any) -> Iterator[tuple[Tensor, list[slice]]]:
    """Yield the tensors of a unit that an optimizer may have, each with the spans of its original parameters."""
    flat = handle.flat_param
    places = [place for place in flat._shard_param_infos if place.in_shard]
    yield flat, [slice(place.offset_in_shard, place.offset_in_shard + place.numel_in_shard) for place in places]
    for parameter in flat._params or ():
        yield parameter, [slice(None)]


def original_weights(handle: Any) -> Iterator[Weight]:
    """Yield this rank's part of each original parameter of a unit."""
    flat = handle.flat_param
    FSDP1_SHARDS.check(flat)
    owners = flat._params or [flat] * len(flat._shapes)
    for owner, shape, place in zip(owners, flat._shapes, flat._shard_param_infos, strict=True):
        span = (
            slice(place.offset_in_shard, place.offset_in_shard + place.numel_in_shard) if place.in_shard else slice(0)
        )
        weight = Weight.of(owner, owner.requires_grad, flat._local_shard[span])
        yield weight if weight.values is None else weight._replace(shape=shape)  # That of quantized ones is packed.


def next_shard(handle: Any) -> list[Tensor]:
    """Return the consecutive parts of this rank's shard as the unit's next all-gather will see it.

    With `use_orig_params`, a script may replace a parameter or its `.data` between steps. FSDP1 copies it into the
    shard only just before that all-gather, which would look like an edit during the pass.
    """
    flat = handle.flat_param
    FSDP1_SHARDS.check(flat)
    shard = flat._local_shard
    if flat._params is None or handle._skip_writeback_check:
        return [shard]
    parts: list[Tensor] = []
    stop = 0
    for (name, module, _), place in zip(flat._param_infos, flat._shard_param_infos, strict=True):
        parameter = getattr(module, name, None)
        if not isinstance(parameter, nn.Parameter) or tuple(parameter.shape) != (place.numel_in_shard,):
            continue  # Other ranks own it, or the unit is gathered.
        if parameter.data_ptr() != shard.data_ptr() + place.offset_in_shard * shard.itemsize:
            parts += [shard[stop : place.offset_in_shard], parameter.detach().to(shard.dtype)]
            stop = place.offset_in_shard + place.numel_in_shard
    return [*parts, shard[stop:]]


def trained_parameters(handle: Any) -> Iterator[tuple[int, torch.Size]]:
    """Yield the offsets and shapes. FSDP1 also reduces gradients for a unit's frozen parameters, but discards them."""
    flat = handle.flat_param
    starts = accumulate(flat._numels_with_padding[:-1], initial=0)
    offsets = (start for start, is_padding in zip(starts, flat._is_padding_mask, strict=True) if not is_padding)
    for index, (offset, shape) in enumerate(zip(offsets, flat._shapes, strict=True)):
        if flat._params is None or flat._params[index].requires_grad:
            yield offset, shape


def trained_keys(handle: Any) -> set[Hashable]:
    """Return the keys that the trained parameters have in a `gradient_layout`."""
    return {part.key for part in _parts(handle, trained_parameters(handle))}


def has_replaced_parameter(handle: Any) -> bool:
    """Return whether the script has replaced one of a unit's original parameters, whichever ranks own its elements."""
    flat = handle.flat_param
    for (name, module, _), original in zip(flat._param_infos, flat._params, strict=True):
        parameter = getattr(module, name, None)  # a plain tensor while the unit is gathered
        if isinstance(parameter, nn.Parameter) and parameter is not original:
            return True
    return False


def _parts(handle: Any, parameters: Iterable[tuple[int, torch.Size]]) -> list[FlatPart]:
    return [FlatPart((handle, offset), offset, tuple(shape)) for offset, shape in parameters]
