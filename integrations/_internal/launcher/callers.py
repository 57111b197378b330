"""Find out whether a script or an integration has called a patched function."""

from __future__ import annotations

import sys

_INTEGRATIONS = ("accelerate", "decent_opt")


def calling_integration() -> str | None:
    """Return "accelerate" (which includes the Trainer) or "decent_opt" if that package has called the calling function.

    Only the direct caller counts, because Accelerate's launchers may be further up the stack of any script.
    """
    module: str = sys._getframe(2).f_globals.get("__name__", "")
    package = module.partition(".")[0]
    return package if package in _INTEGRATIONS and not module.startswith("decent_opt.recipes") else None
