"""Name the gradient exchanges in progress, and the collectives that a script starts without a name meanwhile.

Horovod matches an unnamed collective by the number of operations that the process has started before it. Between the
backward pass and `synchronize`, that number depends on the progress of the reducer's thread, so a call such as
`hvd.allreduce(loss)` would hang. Afterwards the numbers are equal again.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from functools import wraps
from typing import Any

from decent_opt._patching import once, patch
from decent_opt._signatures import signature

_MODULE = "horovod.torch.mpi_ops"
_OPERATIONS = (
    "_allreduce_async",
    "_allgather_async",
    "_reducescatter_async",
    "_broadcast_async",
    "_alltoall_async",
    "_grouped_allreduce_async",
    "_grouped_allgather_async",
    "_grouped_reducescatter_async",
)

_reducers: dict[object, str] = {}  # Those with a step in progress, and the names of their exchanges.
_counts: Counter[int] = Counter()  # The collectives that were named in this step, by process set.


def start_naming(reducer: object, name: str) -> str:
    """Name the script's collectives until `stop_naming`, and return a variant of `name` that no other reducer uses.

    Reducers that ask for the same name are thus matched between the ranks by the order in which they start.
    """
    patch_operations()
    while name in _reducers.values():
        name += "+"
    _reducers[reducer] = name
    return name


def stop_naming(reducer: object) -> None:
    """Record that this reducer's step has ended."""
    _reducers.pop(reducer, None)
    if not _reducers:
        _counts.clear()  # A new worker of an elastic run counts from zero.


@once
def patch_operations() -> None:
    """Patch the functions through which all of Horovod's collectives start."""
    patch(_MODULE, **{name: _with_name(getattr(sys.modules[_MODULE], name)) for name in _OPERATIONS})


def _with_name(operation: Callable[..., int]) -> Callable[..., int]:
    parameters = signature(operation)

    @wraps(operation)
    def start(*args: Any, **kwargs: Any) -> int:
        given = parameters.bind(*args, **kwargs).arguments
        if _reducers and not given["name"]:
            process_set = given["process_set"].process_set_id
            _counts[process_set] += 1
            given["name"] = f"decent_opt.unnamed.{_counts[process_set]}"
        return operation(**given)

    return start
