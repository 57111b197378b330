"""The options of an unmodified script: those of all its sources, with the launcher's default method."""

from __future__ import annotations

from decent_opt.config import DecentConfig, Source
from decent_opt.config.merge import merge
from decent_opt.config.method import EntryPoint, resolve_method


def launcher_options(source: Source = None) -> DecentConfig:
    """Return the options of a new run: those in `source`, merged with those of this process."""
    return resolve_method(merge(source), EntryPoint.LAUNCHER).config


def uses_allreduce() -> bool:
    """Return whether a new run averages gradients, as opposed to taking local steps."""
    return not launcher_options().has_rounds
