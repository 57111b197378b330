"""The options of a run: `DecentConfig`, its sources, and options that follow a name ("torus:4x8").

A run's method is one frozen `DecentConfig`: a name, the values of its preset, and the user's options on top. `merge`
builds it from all sources, and `resolve_method` replaces it only for a run that continues a checkpoint. With local
steps, it is stored whole in the parameter groups, so a saved run keeps its preset even if a later release changes that.
"""

from decent_opt.config.fields import DecentConfig, Source
from decent_opt.config.merge import resolve as resolve
from decent_opt.config.options import share, whole
from decent_opt.config.schema import BufferRule as BufferRule
from decent_opt.config.schema import Period as Period
from decent_opt.config.sources import VARIABLE as VARIABLE
from decent_opt.config.sources import drop_none as drop_none
from decent_opt.config.sources import short_repr as short_repr
from decent_opt.errors import ConfigError

__all__ = ["ConfigError", "DecentConfig", "Source", "share", "whole"]
