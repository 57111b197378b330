"""The options of an unmodified script: those of all its sources, with the launcher's default method."""

from __future__ import annotations

from contextlib import suppress

from decent_opt.config import DecentConfig, Source
from decent_opt.config.layers import as_layers, process_layers
from decent_opt.config.merge import merge, options_of
from decent_opt.config.method import LAUNCHER_DEFAULT, EntryPoint, resolve_method
from decent_opt.config.method_rules import GENERAL_OPTIONS, SHARDING_OPTIONS
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.init import has_global_shard_groups


def launcher_options(source: Source = None) -> DecentConfig:
    """Return the options of a new run: those in `source`, merged with those of this process."""
    return resolve_method(merge(source), EntryPoint.LAUNCHER).config


def is_default_method(source: Source = None) -> bool:
    """Return whether neither `source` nor the options of this process name a method, or an option of one."""
    if resolve_method(merge(source), EntryPoint.LAUNCHER).reason == LAUNCHER_DEFAULT:
        return True
    # Options such as `micro_batches` imply the all-reduce, but describe the job and do not ask for compression.
    names: set[str] = set()
    for layer in (*as_layers(source).items, *process_layers()):
        with suppress(ConfigError):  # `merge` has said that it ignores this source.
            names.update(options_of(layer))
    return names <= GENERAL_OPTIONS | SHARDING_OPTIONS


def uses_allreduce() -> bool:
    """Return whether a new run averages gradients, as opposed to taking local steps."""
    return not launcher_options().has_rounds


def options_for_shard_groups(source: Source = None) -> DecentConfig | None:
    """Return `launcher_options` if they need one replica per shard group, and None if the script's sharding is kept."""
    config = launcher_options(source)
    return None if config.keeps_sharding and not has_global_shard_groups() else config
