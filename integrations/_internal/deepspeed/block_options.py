"""The block in DeepSpeed's config as one of the sources that `config/merge.py` merges."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from decent_opt.config import DecentConfig, Source
from decent_opt.config.fields import checked
from decent_opt.config.layers import Layer, Layers, Priority, as_layers
from decent_opt.config.sources import unknown
from decent_opt.config.values import plain_scalar
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK, BLOCKS

if TYPE_CHECKING:
    from decent_opt.sparsification.allreduce import BufferBlocks

# The options of `decent_opt_blocks` that belong to `DecentConfig`, and to `BufferBlocks`.
_CONFIG_OPTIONS = ("tau", "estimator", "seed", "warmup_steps")
_BUFFER_OPTIONS = ("masks", "block", "aggregation")


def with_block(source: Source, settings: Mapping[str, Any]) -> Source:
    """Return a call's source together with what DeepSpeed's settings add: their block, and whether they shard.

    Raises:
        ConfigError: If `decent_opt_blocks` is invalid.
    """
    zero = settings.get("zero_optimization")
    has_shards = isinstance(zero, Mapping) and bool(zero.get("stage"))
    if isinstance(source, DecentConfig) and source.is_merged:
        return source.for_shards() if has_shards else source
    layers = as_layers(source).items
    if BLOCKS in settings:
        return Layers((*layers, _layer(BLOCKS, _blocks_options(settings))), has_shards)
    if settings.get(BLOCK) is not None:
        return Layers((*layers, _layer(BLOCK, settings[BLOCK])), has_shards)
    return Layers(layers, has_shards) if has_shards else source


def buffer_blocks(settings: Mapping[str, Any], warmup_steps: int = 0) -> BufferBlocks:
    """Return the options in `decent_opt_blocks` that `DecentConfig` lacks."""
    from decent_opt.sparsification.allreduce import BufferBlocks  # Reading other configs needs no torch.

    options = {name: plain_scalar(value) for name, value in settings[BLOCKS].items() if name in _BUFFER_OPTIONS}
    return BufferBlocks(**options, step_offset=-warmup_steps)


def _blocks_options(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Validate `decent_opt_blocks`, and return the `decent_opt` block that it stands for."""
    options = settings[BLOCKS]
    if not isinstance(options, dict):
        raise ConfigError(f"{BLOCKS} must be a mapping of options, got {options!r}.")
    if BLOCK in settings:
        raise ConfigError(f"The DeepSpeed config must have either {BLOCKS} or {BLOCK}, got both. Remove one of them.")
    for name, value in options.items():
        if name not in (allowed := _CONFIG_OPTIONS + _BUFFER_OPTIONS):
            raise ConfigError(unknown(name, value, allowed))
    buffer_blocks(settings)
    given = checked({name: value for name, value in options.items() if name in _CONFIG_OPTIONS})
    if given.get("estimator") == "cyclic":
        raise ConfigError(f'estimator must not be "cyclic" in {BLOCKS}. Use "{BLOCK}": "sparse" instead.')
    return {"algorithm": "blocks", "estimator": "unbiased", **given}


def _layer(key: str, options: object) -> Layer:
    return Layer(Priority.BLOCK, f'"{key}" in DeepSpeed\'s config', options)


def stage_of(settings: dict[str, Any]) -> int:
    """Return the ZeRO stage of a DeepSpeed config, or 0 if ZeRO is disabled.

    Raises:
        ConfigError: if `zero_optimization` uses the legacy non-dict format, or the stage does not exist.
    """
    zero = settings.get("zero_optimization", {})
    if not isinstance(zero, dict):
        raise Unsupported(f'zero_optimization must be a mapping such as {{"stage": 2}}, got {zero!r}.')
    stage = zero.get("stage", 0)
    if isinstance(stage, bool) or stage not in (0, 1, 2, 3):
        raise ConfigError(f"zero_optimization.stage must be 0, 1, 2 or 3, got {stage!r}.")
    return int(stage)
