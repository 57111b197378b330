"""Set up a method with local steps for a model that Accelerate has sharded with FSDP2.

Each replica is sharded over the `dp_shard` mesh dimension, and replicas synchronize across `dp_replicate`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn

from decent_opt._patching import replaced
from decent_opt.config import Source
from decent_opt.config.merge import merge
from decent_opt.config.method import with_local_steps
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.layout import REPLICATE, SHARD
from decent_opt.optim import Decentralized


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
    for item in objects:
        check_plain(item)
    prepared = accelerator.prepare(*objects)
    model = next(item for item in prepared if isinstance(item, nn.Module))
    optimizer = next(item for item in prepared if isinstance(item, AcceleratedOptimizer))
    inner = decentralize_shards(accelerator, model, optimizer, config)
    _exclude_from_accelerate_state(accelerator, model, optimizer)
    return prepared, model, inner


def check_plain(optimizer: object) -> None:
    """Raise `ConfigError` for one of decent_opt's optimizers, which would be built on unsharded parameters."""
    if isinstance(optimizer, Decentralized):
        raise ConfigError(
            f"optimizer must be a plain torch optimizer with FSDP2, got {type(optimizer).__name__}. "
            "Choose the method in the decent-opt options."
        )


def decentralize_shards(
    accelerator: Accelerator, model: nn.Module, optimizer: AcceleratedOptimizer, config: Source
) -> Decentralized:
    """Put a `Decentralized` that steps this rank's shards inside a prepared optimizer, and return it. Collective."""
    # Imported lazily, so that runs without FSDP2 do not depend on its private classes.
    from decent_opt.integrations.fsdp import decentralize

    mesh = accelerator.torch_device_mesh[(REPLICATE, SHARD)]
    base: torch.optim.Optimizer = optimizer.optimizer
    inner = decentralize(model, base, mesh=mesh, config=with_local_steps(merge(config)))
    optimizer.optimizer = inner
    return inner


def _exclude_from_accelerate_state(accelerator: Accelerator, model: nn.Module, optimizer: AcceleratedOptimizer) -> None:
    """Exclude a model and its optimizer from Accelerate's `save_state` and `load_state`.

    Accelerate would overwrite one replica's shards with another's. It still handles all other state, and each rank's
    shards are saved and loaded by the hooks that these methods call.
    """

    def without_shards(state_method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(state_method)
        def call(*args: Any, **kwargs: Any) -> Any:
            models = [item for item in accelerator._models if item is not model]
            optimizers = [item for item in accelerator._optimizers if item is not optimizer]
            with replaced(accelerator, _models=models, _optimizers=optimizers):
                return state_method(*args, **kwargs)

        return call

    accelerator.save_state = without_shards(accelerator.save_state)
    accelerator.load_state = without_shards(accelerator.load_state)
