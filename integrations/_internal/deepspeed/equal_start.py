"""Make DeepSpeed replicas equal at start-up. Weights that every host has loaded itself do not cross the network."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

import torch.distributed as dist
from torch import Tensor

from decent_opt._patching import once, patch
from decent_opt.algorithms.base import bytes_of_buckets
from decent_opt.communication import connect, time_limit
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.deepspeed.private_api import instead_of_broadcast
from decent_opt.integrations._internal.distributed import connected
from decent_opt.state.initial_sync import broadcast_differing_


@contextmanager
def broadcasting_differences(config: DecentConfig) -> Iterator[None]:
    """Make a stage 0 engine that is built in this context broadcast only the parameters that differ between ranks."""

    def broadcast(engine: Any) -> None:
        with connected() as transport:
            broadcast_differing_(transport, dict(engine.module.named_parameters()), bytes_of_buckets(config))

    with instead_of_broadcast(broadcast):
        yield


def keep_equal(engine: Any, config: DecentConfig) -> None:
    """Make the replicas of a ZeRO engine without an optimizer equal, now and whenever a script edits them. Collective.

    Scripts edit ZeRO-3 parameters on global rank 0, inside `GatheredParameters(modifier_rank=0)`, as TRL does to update
    a reference model. DeepSpeed passes the new values on only within the first shard group.
    """
    transport = connect(engine.mpu.inter_node, time_limit())
    equalize = partial(broadcast_differing_, transport, bucket_bytes=bytes_of_buckets(config))
    equalize(local_parameters(engine) | dict(engine.module.named_buffers()))
    for parameter in engine.module.parameters():
        parameter.decent_equalize = equalize
    _patch_gathered_parameters()


def local_parameters(engine: Any, frozen_only: bool = False) -> dict[str, Tensor]:
    """Return, by name, what this rank holds of the model's parameters."""
    parameters = engine.module.named_parameters()
    return {name: _local_part(p) for name, p in parameters if not (frozen_only and p.requires_grad)}


@once
def _patch_gathered_parameters() -> None:
    from deepspeed import zero

    leave = zero.GatheredParameters.__exit__

    @wraps(leave)
    def leave_and_equalize(self: Any, kind: Any, *rest: Any) -> Any:
        result = leave(self, kind, *rest)
        if kind is None and self.enabled and self.src_rank is not None:
            kept = [parameter for parameter in self.params if hasattr(parameter, "decent_equalize")]
            if kept:
                kept[0].decent_equalize({str(index): _local_part(parameter) for index, parameter in enumerate(kept)})
        return result

    patch("deepspeed.zero.GatheredParameters", __exit__=leave_and_equalize)


def _local_part(parameter: Any) -> Tensor:
    """Return a parameter, or with ZeRO 3 its shard without the padding, which is uninitialized memory."""
    shard: Tensor = getattr(parameter, "ds_tensor", parameter)
    if shard is parameter:
        return shard
    return shard.detach()[: max(parameter.ds_numel - dist.get_rank(parameter.ds_process_group) * shard.numel(), 0)]
