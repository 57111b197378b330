"""The sources of a run's options, each with its priority and the name under which the user knows it.

The sources of the launcher and of `enable` reach other processes in one variable, `INHERITED`. `merge.py` merges all.
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from decent_opt.config.sources import OFF, VARIABLE, is_off, short_repr

# DeepSpeed forwards names that start with PYTHON. The value is in base64, because launchers paste it into commands.
INHERITED = "PYTHON_DECENT_OPT_OPTIONS"


class Priority(IntEnum):
    """The kinds of sources, highest priority first. docs/configuration.md lists them in this order."""

    COMMAND = 1  # `decent-opt run --config`
    FLAG = 2  # the Trainer's `--decent_opt`
    SCRIPT = 3  # a call's keyword arguments, and its `config=` or `decent_opt=`
    ENABLE = 4  # `decent_opt.enable(config)`
    ACCELERATE = 5  # the key in Accelerate's config file
    BLOCK = 6  # the block in DeepSpeed's config
    VARIABLE = 7  # DECENT_OPT_CONFIG


@dataclass(frozen=True)
class Layer:
    """One source of options.

    Attributes:
        name: The source as the user wrote it, for messages.
        source: Anything that `DecentConfig.load` accepts, except None.
        is_inherited: Whether it comes from `INHERITED`, so that it has been merged with the others in there before.
    """

    priority: Priority
    name: str
    source: Any
    is_inherited: bool = False

    @property
    def field(self) -> str:
        """What an error message calls a source that cannot be read."""
        return VARIABLE if self.priority is Priority.VARIABLE else "config"


@dataclass(frozen=True)
class Layers:
    """Several sources, which integrations pass on in place of one.

    Attributes:
        has_shards: Whether they are for an engine that needs `DecentConfig.for_shards`.
    """

    items: tuple[Layer, ...]
    has_shards: bool = False


def as_layers(source: object) -> Layers:
    """Return the sources in the argument `config` of a call."""
    if isinstance(source, Layers):
        return source
    return Layers(() if source is None else (Layer(Priority.SCRIPT, f"config={spell_source(source)}", source),))


def spell_source(source: object) -> str:
    """Return a source as it would stand in a script, shortened."""
    if hasattr(source, "model_fields_set") and hasattr(source, "given"):  # Its `repr` lists every field.
        return f"DecentConfig({', '.join(f'{name}={short_repr(value)}' for name, value in source.given().items())})"
    return short_repr(os.fspath(source) if isinstance(source, os.PathLike) else source)


def process_layers() -> list[Layer]:
    """Return the sources that apply to the whole process: those in `INHERITED`, and the variable."""
    return [layer for layer in _layers_with_off() if layer.source != OFF]


def first_process_layer() -> Layer | None:
    """Return the process's source with the highest priority. Unlike those of `process_layers`, it may be `OFF`."""
    return min(_layers_with_off(), key=lambda layer: layer.priority, default=None)


def _layers_with_off() -> list[Layer]:
    stored = json.loads(base64.b64decode(os.environ[INHERITED])) if os.environ.get(INHERITED) else []
    layers = [Layer(Priority(priority), name, text, is_inherited=True) for priority, name, text in stored]
    variable = os.environ.get(VARIABLE)
    if not variable or (layers and variable == layers[0].source):  # The latter is the value from `export_layers`.
        return layers
    others = [layer for layer in layers if layer.priority is not Priority.VARIABLE]
    source = OFF if is_off(variable) else variable
    return [*others, Layer(Priority.VARIABLE, f"{VARIABLE}={short_repr(variable)}", source)]


def export_layers(layers: Sequence[Layer]) -> None:
    """Set the sources of this process and its children. Each must be JSON text, a path or `OFF`."""
    if layers:
        ordered = sorted(layers, key=lambda layer: layer.priority)
        stored = [(layer.priority, layer.name, layer.source) for layer in ordered]
        os.environ[INHERITED] = base64.b64encode(json.dumps(stored).encode()).decode()
        os.environ[VARIABLE] = ordered[0].source  # Scripts read the launcher's options with `DecentConfig.load()`.
