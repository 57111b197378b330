"""Adapt a worker process of Ray, whose life differs from a rank's.

Ray kills actors without running exit handlers, and forwards their output only while the driver lives. So an actor
prints its summary before a call returns. Several actors may also share each GPU, and so the host's memory.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

from decent_opt._patching import after_import, patch
from decent_opt._private_api import RAY_ACTORS
from decent_opt.collectives import host_claims
from decent_opt.monitoring.process import process

_MANAGER = "ray._private.function_manager"
_SOCKET_FLAG = "--raylet-name="
_CALL_SECONDS = 60.0  # between the summaries that follow an actor's calls


def adapt_ray_worker() -> None:
    """Share the memory budget with the node's other workers, and print summaries between an actor's calls."""
    for word in sys.argv:
        if word.startswith(_SOCKET_FLAG):  # The node's socket is on this host, in a folder of the running cluster.
            host_claims.share_through(Path(f"{word.removeprefix(_SOCKET_FLAG)}-decent-opt"))
    after_import(_MANAGER, _patch_actor_calls)


def _patch_actor_calls(module: Any) -> None:
    if not RAY_ACTORS.is_available():  # Training does not depend on it.
        return
    manager = module.FunctionActorManager
    original = manager._make_actor_method_executor

    @wraps(original)
    def make_executor(*args: Any, **kwargs: Any) -> Callable[..., Any]:
        return _then_summarize(original(*args, **kwargs))

    patch(f"{_MANAGER}.FunctionActorManager", _make_actor_method_executor=make_executor)


def _then_summarize(executor: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(executor)  # Ray reads its attributes.
    def execute(*args: Any, **kwargs: Any) -> Any:
        result = executor(*args, **kwargs)
        _summarize_between_calls()
        return result

    return execute


def _summarize_between_calls() -> None:
    """Print the summary so far in a process that serves remote calls, and may be killed after any of them.

    It does so at most once a minute, unless a thread has trained and ended, and never while another thread trains.
    """
    thread = process.training_thread
    if thread is None or process.leader is None:
        return
    is_due = thread is threading.current_thread() and time.monotonic() - process.call_summary_time >= _CALL_SECONDS
    if is_due or not thread.is_alive():
        process.training_thread = None
        process.call_summary_time = time.monotonic()
        process.leader.summarize_so_far()
