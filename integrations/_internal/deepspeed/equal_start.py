"""Make DeepSpeed replicas equal at start-up. Weights that every host has loaded itself do not cross the network."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch import Tensor

from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.integrations._internal.deepspeed.private_api import instead_of_broadcast
from decent_opt.integrations._internal.distributed import connected
from decent_opt.replica.initial_sync import broadcast_differing_


@contextmanager
def broadcasting_differences(config: DecentConfig) -> Iterator[None]:
    """Make a stage 0 engine that is built in this context broadcast only the parameters that differ between ranks."""

    def broadcast(engine: Any) -> None:
        with connected() as transport:
            broadcast_differing_(transport, dict(engine.module.named_parameters()), bytes_of_buckets(config))

    with instead_of_broadcast(broadcast):
        yield


def equalize(engine: Any, config: DecentConfig) -> None:
    """Make the replicas of a ZeRO engine without an optimizer equal. Collective."""
    tensors = local_parameters(engine) | dict(engine.module.named_buffers())
    with connected(engine.mpu.inter_node) as transport:
        broadcast_differing_(transport, tensors, bytes_of_buckets(config))


def local_parameters(engine: Any) -> dict[str, Tensor]:
    """Return, by name, what this rank holds of the model's parameters."""
    return {name: local_part(parameter) for name, parameter in engine.module.named_parameters()}


def untrained_parameters(engine: Any) -> dict[str, Tensor]:
    """Return, by name, the parameters of a ZeRO engine that are frozen or not in its optimizer."""
    zero = engine.optimizer
    groups = zero.fp16_groups if engine.zero_optimization_stage() == 3 else zero.bit16_groups
    trained = {parameter for group in groups for parameter in group}
    return {name: parameter for name, parameter in engine.module.named_parameters() if parameter not in trained}


def local_part(parameter: Any) -> Tensor:
    """Return a parameter, or with ZeRO 3 its shard without the padding, which is uninitialized memory."""
    shard: Tensor = getattr(parameter, "ds_tensor", parameter)
    if shard is parameter:
        return shard
    return shard.detach()[: max(parameter.ds_numel - dist.get_rank(parameter.ds_process_group) * shard.numel(), 0)]
