"""Pass the `decent_opt` key of Accelerate's config file on to the ranks that `accelerate launch` starts.

`bootstrap/sitecustomize.py` calls `load_for_launch` in place of Accelerate's loader. Accelerate itself therefore
chooses the file, however it was started, and the file is neither changed nor copied.
"""

from __future__ import annotations

import logging
import sys
from typing import Any

from decent_opt._patching import replaced
from decent_opt.config.accelerate_file import KEY, has_key, layer_in
from decent_opt.config.layers import Layer, export_layers, process_layers
from decent_opt.config.sources import OFF
from decent_opt.config.switches import why_off
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)


def load_for_launch(config_file: str | None) -> Any:
    """Return Accelerate's config, and export the options in its file. Exit with status 2 if they are invalid."""
    from accelerate.commands.config import config_args

    file = str(config_args.default_config_file if config_file is None else config_file)
    try:
        config, is_configured = load_without_key(file)
        if is_configured and not why_off():
            _export(layer_in(file))
    except ConfigError as error:
        print(f"decent-opt: {error}", file=sys.stderr)
        sys.exit(2)
    return config


def load_without_key(file: str) -> tuple[Any, bool]:
    """Run Accelerate's loader, which rejects unknown keys. Return its config, and whether the file has our key."""
    from accelerate.commands.config import config_args

    original = getattr(config_args.BaseConfig, "process_config", None)
    if original is None:  # Such a version still launches the files that lack the key, and rejects the others.
        return config_args.load_config_from_file(file), False
    is_configured = False

    def process_config(settings: dict[str, Any]) -> Any:
        nonlocal is_configured
        is_configured = has_key(settings, file)
        return original({name: value for name, value in settings.items() if name != KEY})

    with replaced(config_args.BaseConfig, process_config=staticmethod(process_config)):
        config = config_args.load_config_from_file(file)
    return config, is_configured


def _export(layer: Layer) -> None:
    # Only a file with the key pays for these imports.
    from decent_opt.config.merge import merge
    from decent_opt.launcher.activation import turn_off
    from decent_opt.launcher.environment import NO_FLAGS, export_flags, portable_layers

    others = [other for other in process_layers() if other.priority is not layer.priority]
    if layer.source != OFF:
        try:
            export_layers(portable_layers([*others, layer]))
            export_flags(NO_FLAGS, merge())  # `--compare` does not suit every method.
        except ConfigError as error:
            raise ConfigError(f"{str(error).removesuffix('.')} (with {layer.name})") from None
    elif higher := next((other for other in others if other.priority < layer.priority), None):
        logger.warning("Ignoring %s, in favor of %s.", layer.name, higher.name)
    else:
        turn_off(layer.name)
