"""Make DeepSpeed replicas equal at start-up. Weights that every host has loaded itself do not cross the network."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import torch.distributed as dist
from torch import Tensor

from decent_opt.communication import Transport, connect, time_limit
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.deepspeed.private_api import instead_of_broadcast
from decent_opt.state.initial_sync import broadcast_differing_


@contextmanager
def broadcasting_differences(config: DecentConfig) -> Iterator[None]:
    """Make a stage 0 engine that is built in this context broadcast only the parameters that differ between ranks."""

    def broadcast(engine: Any) -> None:
        with connected(None) as transport:
            broadcast_differing_(transport, dict(engine.module.named_parameters()), bucket_bytes(config))

    with instead_of_broadcast(broadcast):
        yield


def equalize_model(engine: Any, config: DecentConfig) -> None:
    """Copy from the first shard group whatever differs in a ZeRO engine that has no optimizer. Collective."""
    tensors = local_parameters(engine) | dict(engine.module.named_buffers())
    with connected(engine.mpu.inter_node) as transport:
        broadcast_differing_(transport, tensors, bucket_bytes(config))


def local_parameters(engine: Any, frozen_only: bool = False) -> dict[str, Tensor]:
    """Return, by name, what this rank holds of the model's parameters."""
    parameters = engine.module.named_parameters()
    return {name: _local_part(p) for name, p in parameters if not (frozen_only and p.requires_grad)}


def connected(process_group: Any) -> closing[Transport]:
    """Connect the ranks of a process group for the duration of a `with` block. Collective."""
    return closing(connect(process_group, time_limit()))


def bucket_bytes(config: DecentConfig) -> int:
    """Return the option `bucket_mb` in bytes."""
    return max(int(config.bucket_mb * 1e6), 1)


def _local_part(parameter: Any) -> Tensor:
    """Return a parameter, or with ZeRO 3 its shard without the padding, which is uninitialized memory."""
    shard: Tensor = getattr(parameter, "ds_tensor", parameter)
    if shard is parameter:
        return shard
    return shard.detach()[: max(parameter.ds_numel - dist.get_rank(parameter.ds_process_group) * shard.numel(), 0)]
