"""Exit handlers that also run in ranks that `multiprocessing` forks, which start without their parent's handlers."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable

_processes: dict[Callable[[], None], int] = {}  # by handler, the process that has registered it


def at_exit(handler: Callable[[], None]) -> Callable[[], None]:
    """Register a handler in this process, and in forked ones that call `restore_exit_handlers`."""
    atexit.unregister(handler)
    _processes[handler] = os.getpid()
    return atexit.register(handler)


def restore_exit_handlers() -> None:
    """Register the handlers again, in their order, if this process was forked. A data loader's worker must not."""
    if set(_processes.values()) != {os.getpid()}:
        for handler in _processes:
            at_exit(handler)
