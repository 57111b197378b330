"""The environment variables through which the launcher activates decent-opt in the processes that a command starts.

PYTHONPATH leads them to `bootstrap/sitecustomize.py`, which calls `activate`. The options travel by value, because a
file may not exist on other hosts. All names start with PYTHON, because DeepSpeed forwards only such variables over ssh.

Importing torch would delay every job by seconds, so only the options that need it for their validation do so here.
"""

from __future__ import annotations

import json
import os
import shlex
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NoReturn

from decent_opt.config import DecentConfig, short_repr
from decent_opt.config.layers import Layer, Priority, export_layers, process_layers
from decent_opt.config.merge import merge_layers, options_of, origin_of
from decent_opt.config.switches import Switch
from decent_opt.errors import ConfigError

BOOTSTRAP = str(Path(__file__).parent / "bootstrap")  # The folder of our sitecustomize.
INTERFACE = "PYTHON_DECENT_OPT_GLOO_SOCKET_IFNAME"
_LONGEST_OPTIONS = 64_000  # Characters. Linux limits a variable to 128 KiB, which large mixing matrices exceed.


def export_options(source: str | None) -> None:
    """Validate the options, and set them for this process and its children.

    Args:
        source: The value of `--config`, if it is given.

    Raises:
        ConfigError: If the options are invalid.
    """
    layers = process_layers()
    if source is not None:
        shown = shlex.quote(source) if len(source) <= 200 else short_repr(source)
        layers.insert(0, Layer(Priority.COMMAND, f"--config {shown}", source))
    export_layers(portable_layers(layers))


def portable_layers(layers: list[Layer]) -> list[Layer]:
    """Validate sources and report their conflicts, and return them in a form that other processes can inherit.

    Raises:
        ConfigError: If the options are invalid, or cannot be passed to other processes.
    """
    used = merge_layers(layers).given()
    portable = []
    for layer in layers:
        try:
            options = options_of(layer)
        except ConfigError:  # `merge_layers` has said that it ignores this source.
            continue
        _check_names({name: value for name, value in options.items() if value == used.get(name)}, layer)
        portable.append(replace(layer, source=_encode(options, layer.source), is_inherited=True))
    return portable


def _check_names(options: dict[str, Any], layer: Layer) -> None:
    """Raise `ConfigError` if a source has an invalid topology, or invalid options of a known compressor."""
    compressor = options.get("compressor")
    try:
        if "topology" in options:
            from decent_opt.topology.factory import check_names

            check_names(options["topology"])
        if isinstance(compressor, str):
            from decent_opt.compression import make_compressor, names

            if compressor.partition(":")[0].strip() in names():  # The script may still register others.
                make_compressor(compressor)
    except ConfigError as error:
        raise ConfigError(f"{error} (in {origin_of(layer)})") from None


def _encode(options: dict[str, Any], source: object) -> str:
    """Return the options of a source as JSON text, or the source's path if that would be too long."""
    plain = DecentConfig.model_construct(**options).to_dict()  # A source need not be valid without the others.
    values = {name: plain[name] for name in options}
    text = json.dumps(values, default=_refuse_object)
    if len(text) <= _LONGEST_OPTIONS:
        return text
    if not isinstance(source, (str, os.PathLike)):
        raise ConfigError(f"config must be a file if its JSON exceeds {_LONGEST_OPTIONS} characters, got {len(text)}.")
    text = os.fspath(source)
    return text if text.lstrip().startswith("{") else str(Path(text).resolve())


def export_interface() -> None:
    """Pass gloo's network interface on to other hosts, as DeepSpeed does for NCCL's."""
    if name := os.environ.get("GLOO_SOCKET_IFNAME"):
        os.environ[INTERFACE] = name


def export_bootstrap() -> None:
    """Put the folder of our sitecustomize first on the PYTHONPATH of child processes."""
    entries = os.environ["PYTHONPATH"].split(os.pathsep) if os.environ.get("PYTHONPATH") else []
    os.environ["PYTHONPATH"] = os.pathsep.join([BOOTSTRAP, *(entry for entry in entries if entry != BOOTSTRAP)])


def _refuse_object(value: object) -> NoReturn:
    raise ConfigError(
        f"config must hold only JSON values, which child processes can inherit, got a {type(value).__name__}."
    )


@dataclass(frozen=True)
class Flags:
    """The flags of the command line, apart from `--config`. One that is not given is taken from its variable."""

    compare: bool = False
    require: bool = False
    metrics: str | None = None
    tensorboard: str | None = None
    debug: bool = False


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
            f"{'--compare' if flags.compare else Switch.COMPARE.value} needs the default method or sparse without "
            f"shard_group_size, which can pause without changing the training, got {short_repr(config.given())}. "
            "Time two separate runs instead."
        )
    values = {
        Switch.COMPARE: "1" if compares else "",
        Switch.DEBUG: "1" if Switch.DEBUG.is_on or flags.debug else "",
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
