"""Translate DeepSpeed settings that were written for all ranks into those of one shard group."""

from __future__ import annotations

import logging
from functools import cache
from typing import Any

import torch.distributed as dist

from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK

logger = logging.getLogger(__name__)

# ZeRO++ and MiCS reduce ZeRO's traffic between hosts, of which shard groups leave none. The values turn them off.
_CROSS_HOST: dict[str, tuple[object, ...]] = {
    "zero_hpz_partition_size": (None, 1),
    "zero_quantized_gradients": (None, False),
    "zeropp_loco_param": (None,),
    "mics_shard_size": (None, -1),
    "mics_hierarchical_params_gather": (None, False),
}


def without_cross_host_sharding(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings without hpZ, quantized gradients and MiCS, and warn once if any of them was on."""
    zero = settings.get("zero_optimization")
    if not isinstance(zero, dict):
        return settings
    dropped = [name for name, off in _CROSS_HOST.items() if zero.get(name) not in off]
    if dropped and (not dist.is_initialized() or dist.get_rank() == 0):
        _warn_of_dropped(", ".join(dropped))
    return {**settings, "zero_optimization": {name: value for name, value in zero.items() if name not in _CROSS_HOST}}


def with_batch_per_rank(settings: dict[str, Any], world: int) -> dict[str, Any]:
    """Return the settings with `train_batch_size` replaced by the micro-batch size and accumulation steps it implies.

    Raises:
        ConfigError: if the three do not fit together on `world` ranks, which DeepSpeed would refuse too.
    """
    found = dict(settings)
    total = found.pop("train_batch_size", None)
    if total is None:
        return found
    micro = found.get("train_micro_batch_size_per_gpu")
    accumulation = found.get("gradient_accumulation_steps")
    if all(value is None or (isinstance(value, int) and value > 0) for value in (total, micro, accumulation)):
        accumulation = accumulation or (total // (micro * world) if micro else 1)
        micro = micro or total // (accumulation * world)
        if micro * accumulation * world == total:
            return found | {"train_micro_batch_size_per_gpu": micro, "gradient_accumulation_steps": accumulation}
    raise ConfigError(
        f"train_batch_size must be train_micro_batch_size_per_gpu * gradient_accumulation_steps * {world} ranks, "
        f"got {total!r} with {micro!r} and {accumulation!r}."
    )


def count_batches_globally(engine: Any, replicas: int) -> None:
    """Make the engine's `train_batch_size`, its setters and the counts of samples cover all replicas."""
    set_total = engine.set_train_batch_size
    set_micro = engine.set_train_micro_batch_size

    def scale() -> None:
        engine._config.train_batch_size *= replicas
        engine.tput_timer.batch_size = engine.train_batch_size()

    def set_train_batch_size(train_batch_size: int) -> None:
        if train_batch_size % replicas:
            raise ValueError(f"train_batch_size must be divisible by the {replicas} replicas, got {train_batch_size}.")
        set_total(train_batch_size // replicas)
        scale()

    def set_train_micro_batch_size(micro_batch_size: int) -> None:
        set_micro(micro_batch_size)
        scale()

    scale()
    engine.config["train_batch_size"] = engine.train_batch_size()
    engine.set_train_batch_size = set_train_batch_size
    engine.set_train_micro_batch_size = set_train_micro_batch_size


def warn_if_batch_changed(engine: Any, saved: dict[str, Any], shards: int) -> None:
    """Warn if a checkpoint's `train_batch_size` counted one shard group, and the same value now counts all ranks.

    Args:
        saved: DeepSpeed's settings in the checkpoint.
        shards: The number of ranks in each of its shard groups.
    """
    is_derived = not saved.keys() >= {"train_micro_batch_size_per_gpu", "gradient_accumulation_steps"}
    if not (BLOCK in saved and is_derived and (total := saved.get("train_batch_size"))):
        return
    per_rank = engine.train_micro_batch_size_per_gpu() * engine.gradient_accumulation_steps()
    if per_rank * shards != total == engine.train_batch_size() and engine.global_rank == 0:
        logger.warning(
            "Each rank took %d samples per step in the saved run, but now takes %d, because train_batch_size counts "
            "all ranks. To keep the batch size, set train_batch_size to %d.",
            total // shards,
            per_rank,
            total // shards * dist.get_world_size(),
        )


@cache
def _warn_of_dropped(names: str) -> None:
    logger.warning("Ignoring %s in the DeepSpeed config, because ZeRO now communicates only within a host.", names)
