"""The options of a run: `DecentConfig`, its sources, and options that follow a name ("torus:4x8")."""

from decent_opt.config.default_exchange import slow_exchange
from decent_opt.config.fields import DecentConfig, Source
from decent_opt.config.merge import resolve
from decent_opt.config.options import share, whole
from decent_opt.config.schema import ALLOWED, BufferRule, Period
from decent_opt.config.sources import VARIABLE, drop_none, read, short_repr, unknown
from decent_opt.errors import ConfigError

__all__ = [
    "ALLOWED",
    "VARIABLE",
    "BufferRule",
    "ConfigError",
    "DecentConfig",
    "Period",
    "Source",
    "drop_none",
    "read",
    "resolve",
    "share",
    "short_repr",
    "slow_exchange",
    "unknown",
    "whole",
]
