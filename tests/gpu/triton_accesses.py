"""The addresses that a kernel loads and stores in Triton's interpreter, including those that it finds in tables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np

Runs = list[tuple[int, int]]


def accesses_of(launch: Callable[[], object]) -> tuple[Runs, Runs]:
    """Run a launch, and return the address ranges that it has read and written. Only one thread may do so at a time."""
    from triton.runtime import interpreter  # Triton is optional

    builder = interpreter.interpreter_builder
    reads: list[np.ndarray] = []
    writes: list[np.ndarray] = []
    patched: dict[int, Any] = {}

    def watch(name: str, found: list[np.ndarray], pointer_index: int, mask_index: int) -> Any:
        plain = getattr(builder, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            pointers = args[pointer_index]
            addresses, is_active = np.broadcast_arrays(pointers.data, args[mask_index].data)
            width = max(1, pointers.get_element_ty().primitive_bitwidth // 8)
            found.append(addresses[is_active.astype(bool)].astype(np.int64)[:, None] + np.arange(width))
            return plain(*args, **kwargs)

        return mock.patch.object(builder, name, call)

    def patch_language(function: Any, plain: Any = interpreter._patch_lang) -> Any:
        # The interpreter would repeat this in every call of a device function, which takes most of its time.
        module = id(function.__globals__)
        if module not in patched:
            patched[module] = plain(function)
        return patched[module]

    with (
        watch("create_masked_load", reads, 0, 1),
        watch("create_masked_store", writes, 0, 2),
        watch("create_atomic_rmw", writes, 1, 3),
        mock.patch.object(interpreter, "_patch_lang", patch_language),
        # These two would keep the arguments in reference cycles, which would hide an early free.
        mock.patch.multiple(
            interpreter.GridExecutor, _init_args_hst=lambda _, *both: both, _restore_args_dev=lambda *_: None
        ),
        np.errstate(all="ignore"),
    ):
        launch()
    return _runs(reads), _runs(writes)


def _runs(accesses: list[np.ndarray]) -> Runs:
    addresses = np.unique(np.concatenate([np.empty(0, np.int64), *accesses], axis=None))
    runs = np.split(addresses, np.flatnonzero(np.diff(addresses) > 1) + 1)
    return [(int(run[0]), int(run[-1]) + 1) for run in runs if len(run)]
