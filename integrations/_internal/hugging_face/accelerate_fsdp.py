"""FSDP2 support for Accelerate.

Each replica is sharded over the `dp_shard` mesh dimension, and replicas synchronize across `dp_replicate`:

    accelerator = Accelerator(
        fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2, auto_wrap_policy="transformer_based_wrap"),
        parallelism_config=ParallelismConfig(dp_replicate_size=hosts, dp_shard_size=gpus),
    )
    model, optimizer, loader = prepare(accelerator, model, optimizer, loader, config="decent.yaml")

Accelerate shards the model as usual.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn

from decent_opt.config import Source
from decent_opt.errors import ConfigError
from decent_opt.integrations.fsdp import decentralize
from decent_opt.optim import Decentralized

REPLICATE = "dp_replicate"
SHARD = "dp_shard"


def prepare_sharded(
    accelerator: Accelerator, objects: tuple[Any, ...], config: Source
) -> tuple[Any, nn.Module, Decentralized]:
    """Prepare the objects with FSDP2 and wrap the optimizer in `Decentralized`.

    Returns:
        The result of `accelerator.prepare`, the prepared model, and the `Decentralized` inside the prepared optimizer.

    Raises:
        ConfigError: If the optimizer is already a `Decentralized`, which was built on unsharded parameters.
        ConfigError, Disagreement: See `integrations.fsdp.decentralize`.
    """
    if any(isinstance(item, Decentralized) for item in objects):
        raise ConfigError(
            "optimizer: allowed with FSDP is a plain torch one, got one of decent_opt; say how in config="
        )
    mesh = accelerator.torch_device_mesh[(REPLICATE, SHARD)]
    prepared = accelerator.prepare(*objects)
    model = next(item for item in prepared if isinstance(item, nn.Module))
    optimizer = next(item for item in prepared if isinstance(item, AcceleratedOptimizer))
    base: torch.optim.Optimizer = optimizer.optimizer
    inner = decentralize(model, base, mesh=mesh, config=config)
    optimizer.optimizer = inner
    _exclude_from_accelerate_state(accelerator, model, optimizer)
    return prepared, model, inner


def _exclude_from_accelerate_state(accelerator: Accelerator, model: nn.Module, optimizer: AcceleratedOptimizer) -> None:
    """Exclude a model and its optimizer from Accelerate's `save_state` and `load_state`.

    Accelerate would overwrite one replica's shards with another's. It still handles all other state, and each rank's
    shards are saved and loaded by the hooks that these methods call.
    """

    def without_shards(state_method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(state_method)
        def call(*args: Any, **kwargs: Any) -> Any:
            models = accelerator._models
            optimizers = accelerator._optimizers
            accelerator._models = [item for item in models if item is not model]
            accelerator._optimizers = [item for item in optimizers if item is not optimizer]
            try:
                return state_method(*args, **kwargs)
            finally:
                accelerator._models = models
                accelerator._optimizers = optimizers

        return call

    accelerator.save_state = without_shards(accelerator.save_state)
    accelerator.load_state = without_shards(accelerator.load_state)
