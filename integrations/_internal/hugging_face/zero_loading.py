"""Load a ZeRO-3 model on every host, so that its weights do not cross the slow link at start-up.

Under ZeRO-3, transformers reads the checkpoint, or initializes a new model, only where `get_rank()` is 0, and
DeepSpeed then broadcasts each parameter from the first rank of the group that shards it. With one group per host, the
other hosts would keep uninitialized memory. During these two calls, `get_rank()` therefore counts within the group.

If the model is sharded across hosts, each host's first rank reads the checkpoint, and broadcasts a module's weights
inside its host. DeepSpeed's broadcast then sends only what differs from rank 0's (`deepspeed/broadcasts.py`).
"""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt._patching import once, patch, replaced
from decent_opt._private_api import PROCESS_GROUPS
from decent_opt.allreduce.sharded.group import ShardGroup, shard_group
from decent_opt.collectives.memory import MemoryPool
from decent_opt.config.merge import merge
from decent_opt.exchange.loaded import keep_shards
from decent_opt.integrations._internal.deepspeed.block_options import with_block
from decent_opt.integrations._internal.deepspeed.broadcasts import gather_as_zeros, skip_equal_broadcasts
from decent_opt.integrations._internal.deepspeed.equal_start import local_part
from decent_opt.integrations._internal.deepspeed.sharding import answering_rank

logger = logging.getLogger(__name__)

_OFFLOADED_BYTES = 16  # per parameter: the master weight, its gradient and two moments


@once
def load_on_every_host() -> None:
    """Make the first rank of each shard group load or initialize ZeRO-3 models. Idempotent, not collective."""
    import transformers
    from transformers.integrations import deepspeed

    skip_equal_broadcasts()
    load = inspect.getattr_static(transformers.PreTrainedModel, "_load_pretrained_model", None)
    if isinstance(load, staticmethod):
        patch("transformers.PreTrainedModel", _load_pretrained_model=staticmethod(_per_host(load.__func__)))
    elif os.environ.get("RANK", "0") == "0":
        logger.warning(
            "transformers %s has no static method PreTrainedModel._load_pretrained_model, so with ZeRO-3 only the "
            "first host loads pretrained weights, and it sends them to the others when the engine is built.",
            transformers.__version__,
        )
    # Without this function, too, the engine copies the first host's weights to the others.
    if hasattr(deepspeed, "initialize_weights_zero3"):
        patch(deepspeed.__name__, initialize_weights_zero3=_per_group(deepspeed.initialize_weights_zero3))


def _per_group(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function of a model so that it sees the ranks of the group that shards the model."""

    @wraps(function)
    def in_shard_group(model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        groups = (getattr(parameter, "ds_process_group", None) for parameter in model.parameters())
        group = next((group for group in groups if group is not None), None)
        if group is None:
            return function(model, *args, **kwargs)
        with answering_rank(dist.get_rank(group)):
            return function(model, *args, **kwargs)

    return in_shard_group


def _per_host(load: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `_load_pretrained_model` so that each host reads its own files, however the model is sharded."""

    @wraps(load)
    def load_per_host(model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        from deepspeed import zero
        from transformers.integrations.deepspeed import deepspeed_config

        parameters: list[Any] = list(model.parameters())
        settings = deepspeed_config() or {}
        is_over_world = {getattr(p, "ds_process_group", False) for p in parameters} == {dist.group.WORLD}
        config = merge(with_block(None, settings))
        if (
            not (settings and is_over_world and PROCESS_GROUPS.is_available())
            or (group := shard_group(None, config)) is None
        ):
            return _per_group(load)(model, *args, **kwargs)
        offloads = (settings["zero_optimization"].get("offload_optimizer") or {}).get("device") == "cpu"
        reserved_bytes = offloads * _OFFLOADED_BYTES * sum(p.ds_tensor.ds_numel for p in parameters)
        keep = partial(keep_shards, group=group, memory=MemoryPool(config, reserved_bytes, warns=False))
        with group.host_broadcast() as broadcast_:
            gathered = partial(_gathered, zero.GatheredParameters, _all_zero(parameters, group), broadcast_, keep)
            with replaced(zero, GatheredParameters=gathered), answering_rank(group.local_ranks.index(group.rank)):
                result = load(model, *args, **kwargs)
        if group.rank > 0:  # Only rank 0's file counts, and its weights have replaced any that did not fit here.
            getattr(result[0], "error_msgs", []).clear()
        return result

    return load_per_host


def _all_zero(parameters: list[Any], group: ShardGroup) -> set[int]:
    """Return the IDs of the parameters whose shards are zero on all ranks, as `zero.Init` leaves most. Collective."""
    flags = [
        p.ds_tensor.final_location is None
        and p.ds_tensor.dtype == p.dtype
        and not local_part(p).view(torch.uint8).any()
        for p in parameters
    ]
    by_rank = group.control.gather(flags)
    return {id(parameter) for parameter, *of_ranks in zip(parameters, *by_rank, strict=True) if all(of_ranks)}


@contextmanager
def _gathered(
    gather: Callable[..., Any],
    all_zero: set[int],
    broadcast_inside_host_: Callable[[Tensor], None],
    keep: Callable[[object, Tensor, int], None],
    *args: Any,
    **kwargs: Any,
) -> Iterator[None]:
    """Stand in for `GatheredParameters` while transformers loads the weights of one module."""
    context = gather(*args, **kwargs)
    parameters = context.params if context.enabled else []
    for parameter in parameters:
        if id(parameter) in all_zero:
            all_zero.remove(id(parameter))
            gather_as_zeros(parameter)
    with context:
        yield
        weights = [parameter.data for parameter in parameters]
        for weight in weights:
            broadcast_inside_host_(weight)
    for parameter, weight in zip(parameters, weights, strict=True):  # They have rank 0's values by now.
        keep(parameter, weight, parameter.ds_tensor.ds_numel)
