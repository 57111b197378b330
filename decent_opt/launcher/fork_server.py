"""Pass the options of `decent_opt.enable` to the processes of `multiprocessing`'s fork server.

That is the default start method on Linux since Python 3.14. Its processes inherit the environment and the patches that
the server had when it started, which may be before the call.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from multiprocessing import popen_forkserver
from typing import Any

from decent_opt._patching import patch
from decent_opt.launcher.environment import BOOTSTRAP


def pass_options(apply: Callable[[], None]) -> None:
    """Give each new process our current variables, and call `apply` there if they differ from the server's."""
    construct = popen_forkserver.Popen.__init__

    @functools.wraps(construct)
    def __init__(self: Any, process_obj: Any) -> None:
        if BOOTSTRAP in os.environ.get("PYTHONPATH", "").split(os.pathsep):  # A rank leaves its children alone.
            process_obj.decent_opt_options = _Options(apply)
        construct(self, process_obj)

    patch("multiprocessing.popen_forkserver.Popen", __init__=__init__)


class _Options:
    """Takes effect in the process that unpickles it."""

    def __init__(self, apply: Callable[[], None]) -> None:
        self._apply = apply

    def __reduce__(self) -> tuple[Any, ...]:
        return _inherit, (_variables(), self._apply)


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if "DECENT_OPT" in name or name == "PYTHONPATH"}


def _inherit(variables: dict[str, str], apply: Callable[[], None]) -> None:
    if variables != _variables():
        for name in _variables():
            del os.environ[name]
        os.environ.update(variables)
        apply()
