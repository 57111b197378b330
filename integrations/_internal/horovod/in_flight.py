"""Let the slices of `sparse` arrive before a call of Horovod that no operation in flight survives.

An all-to-all fails once a rank has joined, and `init` and `shutdown` forget all handles.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from decent_opt._patching import once, patch_everywhere
from decent_opt.errors import PeerLost
from decent_opt.integrations._internal.horovod.transport import hvd
from decent_opt.sparse.method import wait_for_all_slices


@once
def patch_interruptions() -> None:
    """Patch those calls, also where a script or `hvd.elastic` has imported them by name."""
    for name in ("join", "init", "shutdown"):
        patch_everywhere("horovod.torch", name, _after_slices(getattr(hvd, name)))


def _after_slices(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with suppress(PeerLost):  # `hvd.elastic.run` must be able to shut down, and `join` raises Horovod's own error.
            wait_for_all_slices()
        return function(*args, **kwargs)

    return call
