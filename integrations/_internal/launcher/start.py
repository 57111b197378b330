"""Start training under decent-opt, either by wrapping a launch command or by running a script in this process."""

from __future__ import annotations

import os
import runpy
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher import supervisor
from decent_opt.integrations._internal.launcher.environment import (
    activate,
    export_bootstrap,
    export_interface,
    export_options,
)
from decent_opt.monitoring.activity import MARKER, create_marker


def run_command(config: str | None, command: Sequence[str]) -> NoReturn:
    """Replace this process with a command, and activate decent-opt in every Python process that it starts.

    Raises:
        ConfigError: If the options are invalid or the program does not exist. Nothing has been started then.
    """
    export_options(config)
    if is_python_file(command[0]):
        command = [sys.executable, *command]
    elif shutil.which(command[0]) is None:
        raise ConfigError(
            f"COMMAND must start with a program on PATH, an executable file or a Python script, got {command[0]!r}."
        )
    export_interface()
    export_bootstrap()
    if MARKER not in os.environ:  # Otherwise an enclosing launcher reports at the end.
        command = [sys.executable, "-S", supervisor.__file__, create_marker(), *command]
    os.execvp(command[0], list(command))


def run_script(config: str | None, script: str, flags: Sequence[str], is_module: bool) -> None:
    """Run a script or module as `__main__`, with decent-opt active in this process and in those that it starts.

    Raises:
        ConfigError: If the options are invalid or the script does not exist.
    """
    export_options(config)
    if not is_module and not Path(script).is_file():
        raise ConfigError(f"SCRIPT must be a file, got {script!r}, which does not exist.")
    export_bootstrap()
    activate()
    # An enclosing launcher reports at the end, and among the ranks of a job only the first does.
    reports = MARKER not in os.environ and os.environ.get("RANK", "0") == "0"
    marker = create_marker() if reports else None
    os.environ.setdefault(MARKER, os.devnull)
    sys.argv = [script, *flags]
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
            supervisor.report_if_inactive(marker, [script, *flags], code)


def is_python_file(word: str) -> bool:
    """Return whether a word of the command line names a Python script."""
    return word.endswith(".py") and Path(word).is_file()
