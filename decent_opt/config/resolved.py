"""Merge a run's options without raising, so that a rank with an invalid one can inform the others first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from decent_opt.config.fields import DecentConfig, Source
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError


def resolve(
    config: Source, options: Mapping[str, Any], defaults: Mapping[str, Any] | None = None
) -> DecentConfig | ConfigError:
    """Return the result of `merge` for the same arguments, or its error."""
    try:
        return merge(config, options, defaults)
    except ConfigError as error:
        return error
