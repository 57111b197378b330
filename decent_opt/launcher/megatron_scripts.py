"""Attach the default method to every DistributedDataParallel model of Megatron-Core, when it is constructed."""

from __future__ import annotations

from functools import wraps
from typing import Any

from decent_opt._patching import is_in_integration, patch
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.exchange.attachment import attach
from decent_opt.launcher.decision import (
    plain_if_unsupported,
)
from decent_opt.launcher.messages import announce

MODULE = "megatron.core.distributed.distributed_data_parallel"


def patch_megatron(module: Any) -> None:
    """Make `DistributedDataParallel` attach its adapter."""
    original = module.DistributedDataParallel.__init__

    @wraps(original)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        if not is_in_integration():  # Accelerate's Megatron-LM plugin is left plain, with a warning.
            with plain_if_unsupported(self):
                _connect(self)

    patch(f"{MODULE}.DistributedDataParallel", __init__=__init__)


def _connect(model: Any) -> None:
    """Replace the collectives of a model chunk. Collective over its data-parallel and tensor-parallel ranks.

    Raises:
        ConfigError: If the options ask for another method or layout.
    """
    from decent_opt.integrations._internal.megatron.adapter import MegatronAdapter

    config = merge().for_shards()
    if not config.keeps_sharding:
        raise ConfigError(
            'algorithm must be "allreduce" or "sparse" without shard_group_size for Megatron, got '
            f"{config.given()}. For one replica per host, set Megatron's num_distributed_optimizer_instances."
        )
    inner = model.module
    while type(inner).__name__ == "Float16Module":
        inner = inner.module
    announce(attach(MegatronAdapter(model, config), config), type(inner).__name__, " with Megatron")
