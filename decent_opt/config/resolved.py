"""What a run takes where several sources say how it exchanges, and the line about one that is not heard."""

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
    """`DecentConfig.load` for code that must tell the other ranks before it raises: an error is returned.

    Args:
        config: a source; see `DecentConfig.load`.
        options: keyword arguments, which win.
        defaults: the caller's own defaults, which the source wins over.
    """
    try:
        resolved = DecentConfig._merged(config, options, defaults or {})
    except ConfigError as error:
        return error
    tell_if_unheard(config)
    return resolved


def tell_if_unheard(config: Source) -> None:
    """Log a line, on the first rank, if the environment variable says something else than the config that counts."""
    variable = os.environ.get(VARIABLE)
    if config is None or not variable or not _is_first_rank():
        return
    try:
        differ = DecentConfig.load(config).to_dict() != DecentConfig.load().to_dict()
    except ConfigError:  # nobody has had to read the variable yet
        differ = True
    if differ:
        _tell(short_repr(os.fspath(config) if isinstance(config, os.PathLike) else config), short_repr(variable))


@cache  # once, however many optimizers a script makes
def _tell(config: str, variable: str) -> None:
    logger.warning(
        "Using the config %s that was passed explicitly and ignoring the environment variable %s=%s, which applies "
        "only when no config is passed",
        *(config, VARIABLE, variable),
    )


def _is_first_rank() -> bool:
    """By what a launcher says, since options know of no process group; without one each process speaks for itself."""
    return (os.environ.get("RANK") or os.environ.get("HOROVOD_RANK") or "0") == "0"
