"""Resolve a run's config from its sources, and warn if the environment variable is overridden."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from functools import cache
from typing import Any

from decent_opt.config.fields import DecentConfig, Source
from decent_opt.config.sources import VARIABLE, short_repr
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)


def resolve(
    config: Source, options: Mapping[str, Any], defaults: Mapping[str, Any] | None = None
) -> DecentConfig | ConfigError:
    """Load a config like `DecentConfig.load`, but return errors, so that the caller can inform the other ranks first.

    Args:
        config: A source, as in `DecentConfig.load`.
        options: Keyword arguments, which take precedence over the source.
        defaults: The caller's defaults, which the source overrides.
    """
    try:
        resolved = DecentConfig._merged(config, options, defaults or {})
    except ConfigError as error:
        return error
    tell_if_unheard(config)
    return resolved


def tell_if_unheard(config: Source) -> None:
    """Warn on rank 0 if the environment variable differs from the explicit config that overrides it."""
    variable = os.environ.get(VARIABLE)
    if config is None or not variable or not _is_first_rank():
        return
    try:
        differ = DecentConfig.load(config).to_dict() != DecentConfig.load().to_dict()
    except ConfigError:  # the variable has not been validated, since it is not used
        differ = True
    if differ:
        _tell(short_repr(os.fspath(config) if isinstance(config, os.PathLike) else config), short_repr(variable))


@cache  # warn once, however many optimizers a script creates
def _tell(config: str, variable: str) -> None:
    logger.warning(
        "Using the config %s that was passed explicitly and ignoring the environment variable %s=%s, which applies "
        "only when no config is passed",
        *(config, VARIABLE, variable),
    )


def _is_first_rank() -> bool:
    """Return whether the launcher's variables say rank 0, or are unset. This layer has no access to process groups."""
    return (os.environ.get("RANK") or os.environ.get("HOROVOD_RANK") or "0") == "0"
