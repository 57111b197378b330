"""Start training under decent-opt, either by wrapping a launch command or by running a script in this process."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from decent_opt._marker import MARKER, create_marker
from decent_opt.config.merge import merge
from decent_opt.config.sources import is_off
from decent_opt.config.switches import Switch, why_off
from decent_opt.errors import ConfigError
from decent_opt.launcher import supervisor
from decent_opt.launcher.environment import (
    NO_FLAGS,
    Flags,
    export_bootstrap,
    export_flags,
    export_interface,
    export_options,
)


def run_command(config: str | None, command: Sequence[str], flags: Flags = NO_FLAGS) -> NoReturn:
    """Replace this process with a command, and activate decent-opt in every Python process that it starts.

    Args:
        command: As in a shell, it may begin with assignments such as NCCL_DEBUG=INFO.

    Raises:
        ConfigError: If the options are invalid or the program does not exist. Nothing has been started then.
    """
    command = _apply_assignments(command)
    is_on = _export_settings(config, flags)
    if is_python_file(command[0]):
        command = [sys.executable, *command]
    elif shutil.which(command[0]) is None:
        raise ConfigError(
            f"COMMAND must start with a program on PATH, an executable file or a Python script, got {command[0]!r}."
        )
    export_bootstrap()  # Even a job that is turned off needs it, because Accelerate would reject our key in its file.
    if is_on:
        export_interface()
        os.environ.setdefault("PET_RDZV_CONF", "read_timeout=300")  # torchrun's 60 s would end the job in an outage.
        os.environ.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "240")  # Its 30 s are too few to save after SIGTERM.
        if MARKER not in os.environ:  # Otherwise an enclosing launcher reports at the end.
            command = [sys.executable, "-S", supervisor.__file__, create_marker(), *command]
    else:  # The supervisor has nothing to report, but it keeps the switch from staying in DeepSpeed's file.
        marker = create_marker()
        Path(marker).write_text("active\n", "ascii")
        del os.environ[MARKER]
        command = [sys.executable, "-S", supervisor.__file__, marker, *command]
    supervisor.execute(command)


def run_script(
    config: str | None, script: str, arguments: Sequence[str], is_module: bool, flags: Flags = NO_FLAGS
) -> None:
    """Run a script or module as `__main__`, with decent-opt active in this process and in those that it starts.

    Raises:
        ConfigError: If the options are invalid or the script does not exist.
    """
    # These import torch, which `run_command` leaves to its command.
    from decent_opt.launcher.activation import activate
    from decent_opt.monitoring.activity import create_own_marker, is_first_rank

    is_on = _export_settings(config, flags)
    if not is_module and not Path(script).is_file():
        raise ConfigError(f"SCRIPT must be a file, got {script!r}, which does not exist.")
    if is_on:
        export_bootstrap()
        activate()
    # An enclosing launcher reports at the end, and among the ranks of a job only the first does.
    reports = is_on and MARKER not in os.environ and is_first_rank()
    marker = create_own_marker() if reports else None
    os.environ.setdefault(MARKER, os.devnull)
    sys.argv = [script, *arguments]
    pid = os.getpid()
    code = 1
    try:
        if is_module:
            sys.path[0] = os.getcwd()
            runpy.run_module(script, run_name="__main__", alter_sys=True)
        else:
            sys.path[0] = str(Path(script).resolve().parent)
            runpy.run_path(script, run_name="__main__")
        code = 0
    except SystemExit as end:
        code = 1 if end.code else 0
        raise
    finally:
        if marker is not None and os.getpid() == pid:  # A forked child also returns through here.
            supervisor.report_if_inactive(marker, [script, *arguments], code)


def is_python_file(word: str) -> bool:
    """Return whether a word of the command line names a Python script."""
    return word.endswith(".py") and Path(word).is_file()


def is_assignment(word: str) -> bool:
    """Return whether a word of the command line sets an environment variable, if it precedes the program."""
    return re.match(r"[A-Za-z_][A-Za-z0-9_]*=", word) is not None and not os.path.isfile(word)


def _apply_assignments(command: Sequence[str]) -> Sequence[str]:
    """Set the variables at the beginning of a command, and return the rest of it."""
    for position, word in enumerate(command):
        if not is_assignment(word):
            return command[position:]
        name, _, value = word.partition("=")
        os.environ[name] = value
    raise ConfigError(f"COMMAND must name a program after its variables, got only {' '.join(command)!r}.")


def _export_settings(config: str | None, flags: Flags) -> bool:
    """Validate and export the options and the flags, or turn decent-opt off. Return whether it is on."""
    if is_off(config):
        setting: str | None = "--config off"
    elif config is None or Switch.DISABLE.is_on:
        setting = why_off()
    else:
        setting = None  # `--config` overrides DECENT_OPT_CONFIG=off.
    if setting is None:
        export_options(config)
        export_flags(flags, merge())
    else:
        from decent_opt.launcher.activation import turn_off

        turn_off(setting)
    return setting is None
