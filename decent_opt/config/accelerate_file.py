"""The `decent_opt` key in Accelerate's config file, as one of the sources that `merge.py` merges."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from decent_opt.config.fields import DecentConfig
from decent_opt.config.layers import Layer, Priority
from decent_opt.config.sources import NAMED, OFF, as_written, read_mapping, short_repr
from decent_opt.config.values import plain_scalar
from decent_opt.errors import ConfigError

KEY = "decent_opt"
_NAMES = (*NAMED, OFF)
_TYPO_SIMILARITY = 0.8  # as a difflib ratio


def read_settings(file: str) -> Mapping[Any, Any]:
    """Parse Accelerate's config file, which is YAML unless its name ends with .json."""
    return read_mapping("Accelerate's config", Path(file), is_json=file.endswith(".json"), section=KEY)


def has_key(settings: Mapping[Any, Any], file: str) -> bool:
    """Return whether Accelerate's settings have the key.

    Raises:
        ConfigError: If the key is misspelled, or if it or an option has the wrong indentation.
    """
    for name, value in settings.items():
        if name == KEY:
            continue
        if _resembles_key(name):
            raise ConfigError(f'the key must be "{KEY}", got {name!r} (in {file})')
        if name in DecentConfig.model_fields:
            raise ConfigError(f'{name} must be nested under "{KEY}", got it beside Accelerate\'s own keys (in {file})')
        # Accelerate silently ignores unknown keys in its sections.
        if isinstance(value, Mapping) and (nested := next(filter(_resembles_key, value), None)):
            raise ConfigError(f'"{KEY}" must be a top-level key, got {nested!r} under {name} (in {file})')
    return KEY in settings


def layer_in(file: str) -> Layer:
    """Return the options of a file that has the key, each validated on its own. The layer's source may be `OFF`.

    Raises:
        ConfigError: If they are invalid. The message names the file and the key.
    """
    value = read_settings(file)[KEY]
    if plain_scalar(value) is False:  # That includes off.
        return Layer(Priority.ACCELERATE, f'"{KEY}: off" in {file}', OFF)
    if plain_scalar(value) is True or value is None:
        value = {}
    is_file_or_json = isinstance(value, str) and (Path(value).suffix or value.lstrip().startswith("{"))
    if not (isinstance(value, Mapping) or str(value).lower() in NAMED or is_file_or_json):
        raise ConfigError(
            f"{KEY} must be one of {', '.join(_NAMES)}, or a mapping of options, got {short_repr(value)} (in {file})"
        )
    name = f'"{KEY}" in {file}'
    try:
        DecentConfig.options_in(value, KEY)  # Another source may name their method.
    except ConfigError as error:
        raise ConfigError(f"{as_written(str(error)).removesuffix('.')} (under {name})") from None
    return Layer(Priority.ACCELERATE, name, value)


def _resembles_key(name: object) -> bool:
    word = str(name).lower()
    return KEY in word or bool(difflib.get_close_matches(word, [KEY], 1, _TYPO_SIMILARITY))
