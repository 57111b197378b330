"""The environment variables through which the launcher activates decent-opt in the processes that a command starts.

PYTHONPATH leads them to `bootstrap/sitecustomize.py`, which calls `activate`. The options travel by value, because a
file may not exist on other hosts. All names start with PYTHON, because DeepSpeed forwards only such variables over ssh.
"""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path

from decent_opt.communication import network_interface
from decent_opt.compression import make_compressor, names
from decent_opt.config import VARIABLE, DecentConfig
from decent_opt.config.resolved import tell_if_unheard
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
    config = DecentConfig.load(source)
    check_names(config.topology)
    if config.compressor.partition(":")[0].strip() in names():  # The script may register other ones.
        make_compressor(config.compressor)
    tell_if_unheard(source)
    given = source or os.environ.get(VARIABLE)
    if not given:
        return
    text = json.dumps(config.to_dict())
    if len(text) > _LONGEST_OPTIONS:
        text = given if given.lstrip().startswith("{") else str(Path(given).resolve())
    os.environ[VARIABLE] = text
    os.environ[OPTIONS] = base64.b64encode(text.encode()).decode()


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
    if OPTIONS in os.environ:
        text = base64.b64decode(os.environ[OPTIONS]).decode()
        tell_if_unheard(text)
        os.environ[VARIABLE] = text
    if INTERFACE in os.environ:
        os.environ.setdefault(network_interface.VARIABLE, os.environ[INTERFACE])  # A host's own setting wins.
    enter_variables()
    apply_patches()
