"""Validate the launcher's flags and the variables that stand for them, and export them to the job's processes."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from decent_opt.config import DecentConfig, short_repr
from decent_opt.config.switches import Switch
from decent_opt.errors import ConfigError


@dataclass(frozen=True)
class Flags:
    """The flags of the command line, apart from `--config`. One that is not given is taken from its variable."""

    compare: bool = False
    require: bool = False
    metrics: str | None = None
    tensorboard: str | None = None


NO_FLAGS = Flags()


def export_flags(flags: Flags, config: DecentConfig) -> None:
    """Set the switches of this process and its children, with absolute paths.

    Args:
        config: The launcher's options.

    Raises:
        ConfigError: If a value is invalid. Nothing has been set then.
    """
    compares = Switch.COMPARE.is_on or flags.compare
    if compares and not config.keeps_sharding:
        raise ConfigError(
            f"{'--compare' if flags.compare else Switch.COMPARE.value} needs the quantized all-reduce without "
            f"shard_group_size, which can pause without changing the training, got {short_repr(config.given())}. "
            "Time two separate runs instead."
        )
    values = {
        Switch.COMPARE: "1" if compares else "",
        Switch.REQUIRE: "1" if Switch.REQUIRE.is_on or flags.require else "",
        Switch.METRICS: _writable_path(Switch.METRICS, flags.metrics, is_folder=False),
        Switch.TENSORBOARD: _writable_path(Switch.TENSORBOARD, flags.tensorboard, is_folder=True),
    }
    for switch, text in values.items():
        if text:
            switch.export(text)


def _writable_path(switch: Switch, given: str | None, is_folder: bool) -> str:
    """Return the absolute path of a flag or else of its variable, or "" if neither is set. Nothing is created."""
    if given is None and not switch.text:
        return ""
    text = switch.text if given is None else given
    if given is not None and given.startswith("--"):  # The parser takes the next word, even if it is a flag.
        raise ConfigError(f"{switch.flag} must be followed by a path, got {given!r}.")
    path = Path(os.path.abspath(os.path.expanduser(text)))
    if problem := _obstacle_to_writing(path, is_folder) if text else "it is empty":
        field = switch.value if given is None else switch.flag
        raise ConfigError(f"{field} must be a writable {'folder' if is_folder else 'file'}, got {text!r}: {problem}.")
    return str(path)


def _obstacle_to_writing(path: Path, is_folder: bool) -> str | None:
    existing = next(place for place in (path, *path.parents) if os.path.exists(place))
    needs_folder = is_folder or existing != path
    if existing.is_dir() != needs_folder:
        return f"{existing} is {'not ' if needs_folder else ''}a folder"
    return None if os.access(existing, os.W_OK) else f"there is no permission to write to {existing}"
