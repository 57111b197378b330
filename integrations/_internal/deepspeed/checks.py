"""Validation of DeepSpeed configurations.

Each unsupported setting raises a one-sentence `ConfigError` that says what to set instead.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist

from decent_opt.compression import make_compressor
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.block_options import stage_of
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCKS
from decent_opt.integrations._internal.distributed import group_size
from decent_opt.local_steps.adam.detect import LearnsFromAverages
from decent_opt.optim import Decentralized
from decent_opt.topology import make_topology

# Each entry is a key path in the DeepSpeed config, its supported values, and the reason for the restriction.
_SETTINGS: list[tuple[str, tuple[object, ...], str]] = [
    ("zero_optimization.offload_optimizer.device", (None, "none", "cpu"), "synchronized tensors must be in memory"),
    ("zero_optimization.offload_optimizer.ratio", (None, 1), "some master weights would stay on the device"),
    ("zero_optimization.offload_optimizer.super_offload", (None, False), "another process takes the optimizer's step"),
    ("zero_optimization.offload_param.device", (None, "none", "cpu"), "synchronized tensors must be in memory"),
    ("zero_optimization.zero_hpz_partition_size", (None, 1), "shard_group_size supersedes it"),
    ("zero_optimization.zero_quantized_gradients", (None, False), "a shard group is inside a host"),
    ("zero_optimization.reflow", (None,), "it updates the weights asynchronously"),
    ("zero_optimization.zenflow", (None,), "it delays updates past the round"),
    ("tensor_parallel.autotp_size", (None, 0, 1), "ranks hold whole replicas or ZeRO shards of one"),
    ("sequence_parallel_size", (None, 1), "ranks hold whole replicas or ZeRO shards of one"),
    ("expert_parallel.enabled", (None, False), "experts differ between ranks and would be averaged"),
    ("hybrid_engine.enabled", (None, False), "it generates from weights that are not synchronized"),
    ("checkpoint.load_universal", (None, False), "every worker loads its own checkpoint"),
    ("compile.deepcompile", (None, False), "it moves the gradient exchange into the compiled graph"),
]

# These restrictions exist only because replicas differ, so they do not apply to the quantized all-reduce.
_ONLY_WITH_ROUNDS = ("hybrid_engine.enabled", "checkpoint.load_universal")


def has_optimizer(settings: dict[str, Any], optimizer: Any) -> bool:
    """Return whether an engine gets an optimizer, as an argument or from its settings."""
    return optimizer is not None or _lookup(settings, "optimizer.type") is not None


def keeps_own_layout(settings: dict[str, Any], model: Any, has_groups: bool, config: DecentConfig) -> bool:
    """Return whether an ordinary engine stays as it is, and only has its collectives replaced.

    A plain engine in stage 0 is treated as a set of replicas instead, so that it can resume any method's checkpoint.

    Args:
        has_groups: Whether the script has given the engine an `mpu` or a mesh.
    """
    return config.keeps_sharding and (
        stage_of(settings) > 0 or has_groups or any(_replica_problems(settings, model, config))
    )


def check(settings: dict[str, Any], model: Any, optimizer: Any, config: DecentConfig) -> None:
    """Validate the configuration and the world size, raising `ConfigError` for the first problem."""
    check_settings(settings, model, optimizer, config)
    if stage_of(settings) and group_size(config) is None:
        return  # the number of replicas is known only once the hosts have been detected
    # Launchers set WORLD_SIZE. Under MPI, the world size is unknown until DeepSpeed has discovered it.
    check_world(config, dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", 0)))


def check_settings(settings: dict[str, Any], model: Any, optimizer: Any, config: DecentConfig) -> None:
    """Raise `ConfigError` for the first problem that does not depend on the world size."""
    check_plain_optimizer(optimizer)
    if not config.has_rounds:
        check_buffers(config)
    for problem in _problems(settings, model, optimizer, config):
        raise ConfigError(problem)
    if config.has_rounds and config.algorithm != "pd":
        make_compressor(config.compressor)


def check_plain_optimizer(optimizer: Any) -> None:
    """Raise `ConfigError` for one of decent-opt's optimizers, which would communicate a second time."""
    if isinstance(optimizer, (Decentralized, LearnsFromAverages)):
        raise ConfigError(
            f"optimizer must be a plain optimizer such as torch.optim.AdamW, got {type(optimizer).__name__}. The "
            "decent_opt block adds the communication."
        )


def check_own_layout(config: DecentConfig, accumulation_steps: int | None) -> None:
    """Raise `ConfigError` for options that an engine in its own layout cannot follow. The steps may be unknown."""
    check_buffers(config)
    if accumulation_steps is not None and config.micro_batches not in (None, 1, accumulation_steps):
        raise ConfigError(
            f"micro_batches must be unset, 1 or DeepSpeed's gradient_accumulation_steps ({accumulation_steps}), got "
            f"{config.micro_batches}."
        )


def check_buffers(config: DecentConfig) -> None:
    """Raise `ConfigError` if a method that averages gradients is asked to synchronize buffers."""
    if config.buffers not in (None, "local"):
        raise ConfigError(
            f'buffers must be "local" or unset with algorithm="{config.algorithm}", because DeepSpeed does not '
            f"synchronize buffers, got {config.buffers!r}."
        )


def check_world(config: DecentConfig, world: int) -> None:
    """Raise `ConfigError` if the world size is not a multiple of the shard group size or does not fit the topology."""
    size = group_size(config) or 1
    if world % size:
        raise ConfigError(
            f"shard_group_size must be a divisor of the {world} ranks, got {size}. It is the number of consecutive "
            "ranks that hold one replica together, for example the GPUs of a host."
        )
    if world > size and config.has_rounds:
        make_topology(config.topology, world // size)


def _problems(settings: dict[str, Any], model: Any, optimizer: Any, config: DecentConfig) -> Iterator[str]:
    """Yield an error message for each unsupported setting."""
    stage = stage_of(settings)
    size = config.shard_group_size
    if not config.has_rounds:
        yield from _allreduce_problems(settings, optimizer, config)
    if stage and config.host_size not in (None, "auto", group_size(config)):
        yield f"host_size must be unset or equal to shard_group_size with ZeRO, got {config.host_size} and {size}."
    if not stage and size is not None:
        yield f"shard_group_size must be None with ZeRO stage 0, where every rank holds a replica, got {size}."
    yield from _replica_problems(settings, model, config)
    if not has_optimizer(settings, optimizer):
        yield "optimizer must be set in the DeepSpeed config or passed as an argument, got none to synchronize."
    if config.on_peer_loss != "raise":
        yield f'on_peer_loss must be "raise" with DeepSpeed, got {config.on_peer_loss!r}.'
    if stage and config.dense:
        yield f"dense must be unset with ZeRO stage {stage}, whose shards have no names, got {config.dense!r}."


def _replica_problems(settings: dict[str, Any], model: Any, config: DecentConfig) -> Iterator[str]:
    """Yield an error message for each setting that works only in an engine that keeps its own layout."""
    if model is not None:  # `config check` has no model, and may run without DeepSpeed or the job's device.
        yield from _model_problems(model)
    for path, allowed, reason in _SETTINGS:
        value = _lookup(settings, path)
        if value not in allowed and (config.has_rounds or path not in _ONLY_WITH_ROUNDS):
            choices = " or ".join("unset" if v is None else repr(v) for v in allowed)
            yield f"{path} must be {choices} with decent_opt, because {reason}, got {value!r}."
    if _lookup(settings, "fp16.enabled") is True:
        if not stage_of(settings):
            yield (
                "fp16 must be disabled with ZeRO stage 0, where DeepSpeed unscales gradients without having scaled the "
                'loss. Set "bf16": {"enabled": true}, or use stage 1 with "shard_group_size": 1.'
            )
        if model is not None and not _supports_fp16():
            yield 'fp16 must be disabled on this device, which does not support it. Set "bf16": {"enabled": true}.'


def _supports_fp16() -> bool:
    from deepspeed.accelerator import get_accelerator

    return bool(get_accelerator().is_fp16_supported())


def _model_problems(model: Any) -> Iterator[str]:
    """Yield an error message if the model cannot be divided into replicas."""
    from deepspeed.moe.layer import MoE
    from deepspeed.runtime.pipe.module import PipelineModule

    if isinstance(model, PipelineModule):
        yield (
            "model must be unsharded or sharded by ZeRO, got a PipelineModule. For a model that does not fit on one "
            "rank, use ZeRO stage 3 with shard_group_size."
        )
    if isinstance(model, torch.nn.Module) and any(isinstance(module, MoE) for module in model.modules()):
        yield "model must be dense, got one with MoE layers, whose experts differ between ranks."


def _allreduce_problems(settings: dict[str, Any], optimizer: Any, config: DecentConfig) -> Iterator[str]:
    """Yield an error message for each setting that only the methods that average gradients do not support."""
    if not stage_of(settings):
        return
    if config.has_random_blocks and BLOCKS in settings:
        yield f"The ZeRO stage must be 0 with {BLOCKS}, got stage {stage_of(settings)}, which reduces gradients itself."
    elif config.has_random_blocks:
        yield f'estimator must be "cyclic" or unset with ZeRO stage {stage_of(settings)}, got {config.estimator!r}.'
    name = str(_lookup(settings, "optimizer.type")) if optimizer is None else type(optimizer).__name__
    if "muon" in name.lower():
        yield (
            f"The ZeRO stage must be 0 with {name}, because ZeRO orthogonalizes gradients before they are averaged "
            f"across shard groups, got stage {stage_of(settings)}. Use stage 0 or another optimizer."
        )


def _lookup(settings: Any, path: str) -> Any:
    """Return the value at a dotted key path in a nested dict, or None if it is missing."""
    for key in path.split("."):
        settings = settings.get(key) if isinstance(settings, dict) else None
    return settings
