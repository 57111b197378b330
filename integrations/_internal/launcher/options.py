"""The options of an unmodified script: those of all its sources, with the launcher's default method."""

from __future__ import annotations

from decent_opt.config import DecentConfig, Source
from decent_opt.config.merge import merge
from decent_opt.config.method import EntryPoint, resolve_method
from decent_opt.integrations._internal.deepspeed.init import has_global_shard_groups


def launcher_options(source: Source = None) -> DecentConfig:
    """Return the options of a new run: those in `source`, merged with those of this process."""
    return resolve_method(merge(source), EntryPoint.LAUNCHER).config


def uses_allreduce() -> bool:
    """Return whether a new run averages gradients, as opposed to taking local steps."""
    return not launcher_options().has_rounds


def options_for_shard_groups(source: Source = None) -> DecentConfig | None:
    """Return `launcher_options` if they need one replica per shard group, and None if the script's sharding is kept."""
    config = launcher_options(source)
    return None if config.keeps_sharding and not has_global_shard_groups() else config
