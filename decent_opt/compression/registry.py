"""Look up compressors by name: built-in ones ("sign", "topk:share=0.01,block=1024") and registered custom ones.

@register
@dataclass(frozen=True)
class Ternary(Compressor):
    name = "ternary"
    options = (whole("chunk", 1, default=256),)
    chunk: int = 256
    ...

make_compressor("ternary:chunk=64")
"""

from __future__ import annotations

import difflib
from typing import Any

from decent_opt.compression.base import Compressor
from decent_opt.config.options import read_options
from decent_opt.errors import ConfigError

type CompressorSpec = str | Compressor

_registry: dict[str, type[Compressor]] = {}


def register[Class: type[Compressor]](compressor: Class) -> Class:
    """Register a compressor class under its `name`. Use it as a class decorator.

    Raises:
        ConfigError: If another class is registered under that name.
    """
    known = _registry.setdefault(compressor.name.lower(), compressor)
    if known is not compressor and (known.__module__, known.__qualname__) != (
        compressor.__module__,
        compressor.__qualname__,
    ):
        raise ConfigError(
            f"compressor name must be unique, got {compressor.name!r}, which {known.__qualname__} already uses"
        )
    _registry[compressor.name.lower()] = compressor
    return compressor


def names() -> tuple[str, ...]:
    """Return the lower-case names of all compressors, in order of registration."""
    return tuple(_registry)


def make_compressor(spec: CompressorSpec) -> Compressor:
    """Build a compressor from a name with options after a colon. A `Compressor` is returned unchanged.

    Raises:
        ConfigError: If the name is unknown or an option is invalid.
    """
    if isinstance(spec, Compressor):
        return spec
    name, _, text = (piece.strip() for piece in spec.partition(":")) if isinstance(spec, str) else ("", "", "")
    name = name.lower()
    if name not in _registry:
        close = difflib.get_close_matches(name, _registry, n=1)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        raise ConfigError(f"compressor must be one of {', '.join(_registry)}, or a Compressor, got {spec!r}{hint}")
    known = _registry[name]
    values: dict[str, Any] = read_options("compressor", name, text, known.options)
    return known(**values)
