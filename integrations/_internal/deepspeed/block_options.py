"""The block in DeepSpeed's config as one of the sources that `config/merge.py` merges."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from decent_opt.config import DecentConfig, Source
from decent_opt.config.layers import Layer, Layers, Priority, as_layers, process_layers
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK, BLOCKS

_SHARED_WITH_BLOCKS = frozenset({"estimator", "seed", "tau", "warmup_steps"})  # They are in `DecentConfig` too.


def with_block(source: Source, settings: Mapping[str, Any]) -> Source:
    """Return a call's source together with what DeepSpeed's settings add: their block, and whether they shard."""
    zero = settings.get("zero_optimization")
    has_shards = isinstance(zero, Mapping) and bool(zero.get("stage"))
    if isinstance(source, DecentConfig) and source.is_merged:
        return source.for_shards() if has_shards else source
    layers = as_layers(source).items
    if settings.get(BLOCK) is not None:
        return Layers((*layers, _layer(BLOCK, settings[BLOCK])), has_shards)
    if BLOCKS in settings and not keeps_blocks(settings):
        return Layers((*layers, blocks_layer(settings)), has_shards)
    return Layers(layers, has_shards) if has_shards else source


def keeps_blocks(settings: Mapping[str, Any]) -> bool:
    """Return whether the settings have a `decent_opt_blocks` block, and the launcher selects no other method."""
    if BLOCKS not in settings:
        return False
    merged = _blocks_under_launcher(settings)
    return merged is None or merged.has_random_blocks


def blocks_options(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a `decent_opt_blocks` block that is kept, with those that the launcher overrides."""
    merged = _blocks_under_launcher(settings)
    given = {} if merged is None else merged.given()
    return {**settings[BLOCKS], **{name: given[name] for name in given.keys() & _SHARED_WITH_BLOCKS}}


def _blocks_under_launcher(settings: Mapping[str, Any]) -> DecentConfig | None:
    """Merge `decent_opt_blocks` with the options of the launcher and of `enable`. Return None if there are none."""
    is_valid = BLOCK not in settings and isinstance(settings[BLOCKS], dict)  # Otherwise `check_blocks` raises.
    if not is_valid or not any(layer.priority < Priority.BLOCK for layer in process_layers()):
        return None
    return merge(Layers((blocks_layer(settings),)))


def blocks_layer(settings: Mapping[str, Any]) -> Layer:
    """Return a valid `decent_opt_blocks` block as a source of options."""
    shared = {name: value for name, value in settings[BLOCKS].items() if name in _SHARED_WITH_BLOCKS}
    return _layer(BLOCKS, {"algorithm": "blocks", **shared})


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
