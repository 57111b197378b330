"""Tell whose code has called a patch."""

from __future__ import annotations

import sys
import traceback
from types import FrameType

_INTEGRATIONS = ("accelerate", "decent_opt")
# These implement `in`, `get`, `getenv`, `setdefault`, `pop` and `expandvars` with a subscript.
_ACCESSORS = frozenset({"collections.abc", "os", "posixpath"})


def calling_integration() -> str | None:
    """Return "accelerate" (which includes the Trainer) or "decent_opt" if that package has called the calling function.

    Only the direct caller counts, because Accelerate's launchers may be further up the stack of any script.
    """
    module: str = sys._getframe(2).f_globals.get("__name__", "")
    package = module.partition(".")[0]
    return package if package in _INTEGRATIONS and not module.startswith("decent_opt.recipes") else None


def asking_module(frame: FrameType) -> str:
    """Return the name of the module on whose behalf a frame subscripts `os.environ`."""
    modules = (str(caller.f_globals.get("__name__")) for caller, _ in traceback.walk_stack(frame))
    return next((module for module in modules if module not in _ACCESSORS), "")
