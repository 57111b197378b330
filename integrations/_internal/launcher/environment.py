"""The environment variables through which the launcher activates decent-opt in the processes that a command starts.

PYTHONPATH leads them to `bootstrap/sitecustomize.py`, which calls `activate`. The options travel by value, because a
file may not exist on other hosts. All names start with PYTHON, because DeepSpeed forwards only such variables over ssh.
"""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path
from typing import NoReturn

import torch.distributed as dist

from decent_opt.communication import network_interface
from decent_opt.compression import make_compressor, names
from decent_opt.config import VARIABLE, DecentConfig, Source
from decent_opt.config.resolved import tell_if_unheard
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher.install import apply_patches
from decent_opt.integrations._internal.launcher.process_group import BOOTSTRAP
from decent_opt.integrations._internal.launcher.slurm import enter_variables
from decent_opt.topology.factory import check_names

OPTIONS = "PYTHON_DECENT_OPT_OPTIONS"  # In base64, because launchers paste values into shell commands.
INTERFACE = f"PYTHON_DECENT_OPT_{network_interface.VARIABLE}"
_LONGEST_OPTIONS = 64_000  # Characters. Linux limits a variable to 128 KiB, which large mixing matrices exceed.


def export_options(source: str | None) -> None:
    """Validate the options, and set them for this process and its children.

    Args:
        source: The value of `--config`. If None, DECENT_OPT_CONFIG is used.

    Raises:
        ConfigError: If the options are invalid.
    """
    options = encode_options(source)
    tell_if_unheard(source)
    set_options(options)


def encode_options(source: Source) -> str | None:
    """Validate the options, and return them as a value of DECENT_OPT_CONFIG, or None if there are none.

    Raises:
        ConfigError: If the options are invalid, or cannot be passed to other processes.
    """
    config = DecentConfig.load(source)
    check_names(config.topology)
    # The script may still register other compressors.
    if isinstance(config.compressor, str) and config.compressor.partition(":")[0].strip() in names():
        make_compressor(config.compressor)
    given = os.environ.get(VARIABLE, "") if source is None else source
    if given == "":
        return None
    text = json.dumps(config.to_dict(), default=_refuse_object)
    if len(text) <= _LONGEST_OPTIONS:
        return text
    if not isinstance(given, (str, os.PathLike)):
        raise ConfigError(f"config must be a file if its JSON exceeds {_LONGEST_OPTIONS} characters, got {len(text)}.")
    text = os.fspath(given)
    return text if text.lstrip().startswith("{") else str(Path(text).resolve())


def set_options(options: str | None) -> None:
    """Set the result of `encode_options` for this process and its children."""
    if options is not None:
        os.environ[VARIABLE] = options
        os.environ[OPTIONS] = base64.b64encode(options.encode()).decode()


def inherited_options() -> str | None:
    """Return the options that the command or an earlier call has set, if any."""
    return base64.b64decode(os.environ[OPTIONS]).decode() if OPTIONS in os.environ else None


def export_interface() -> None:
    """Pass gloo's network interface on to other hosts, as DeepSpeed does for NCCL's."""
    if name := os.environ.get(network_interface.VARIABLE):
        os.environ[INTERFACE] = name


def export_bootstrap() -> None:
    """Put the folder of our sitecustomize first on the PYTHONPATH of child processes."""
    entries = os.environ["PYTHONPATH"].split(os.pathsep) if os.environ.get("PYTHONPATH") else []
    os.environ["PYTHONPATH"] = os.pathsep.join([BOOTSTRAP, *(entry for entry in entries if entry != BOOTSTRAP)])


def activate() -> None:
    """Apply the launcher's options in this process, and install the patches."""
    if (text := inherited_options()) is not None:
        tell_if_unheard(text)
        os.environ[VARIABLE] = text
    if INTERFACE in os.environ:
        os.environ.setdefault(network_interface.VARIABLE, os.environ[INTERFACE])  # A host's own setting wins.
    if not dist.is_initialized():  # Otherwise Slurm's tasks need not be the ranks, as when srun has started Ray.
        enter_variables()
    apply_patches()


def _refuse_object(value: object) -> NoReturn:
    raise ConfigError(
        f"config must hold only JSON values, which child processes can inherit, got a {type(value).__name__}."
    )
