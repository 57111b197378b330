"""Measure the memory traffic of a Triton launch, by recording its loads and stores in Triton's interpreter."""

from __future__ import annotations

from typing import Any
from unittest import mock

import numpy as np
from triton.runtime import interpreter

CACHE_BYTES = 64 * 1024  # assumed share of one program in the L1 cache


class _Accesses:
    """Counts the bytes of one program's loads, or of its stores. An address that repeats soon is counted once."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._cached: set[int] = set()
        self._cached_bytes = 0

    def add(self, pointers: Any, mask: Any) -> None:
        addresses, is_active = np.broadcast_arrays(pointers.data, mask.data)
        known = len(self._cached)
        self._cached.update(addresses[is_active.astype(bool)].tolist())
        nbytes = (len(self._cached) - known) * max(1, pointers.get_element_ty().primitive_bitwidth // 8)
        self.nbytes += nbytes
        self._cached_bytes += nbytes
        if self._cached_bytes > CACHE_BYTES:
            self.evict()

    def evict(self) -> None:
        self._cached.clear()
        self._cached_bytes = 0


def interpret(kernel: Any, grid: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
    """Run a kernel on tensors in host memory, and return the bytes that it loads and stores."""
    if not isinstance(kernel, interpreter.InterpretedFunction):
        raise RuntimeError("TRITON_INTERPRET must be 1 before Triton is imported.")
    builder = interpreter.interpreter_builder
    loads = _Accesses()
    stores = _Accesses()

    def load(pointers: Any, mask: Any, *rest: Any, plain: Any = builder.create_masked_load) -> Any:
        loads.add(pointers, mask)
        return plain(pointers, mask, *rest)

    def store(pointers: Any, value: Any, mask: Any, *rest: Any, plain: Any = builder.create_masked_store) -> Any:
        stores.add(pointers, mask)
        return plain(pointers, value, mask, *rest)

    def begin_program(*index: int, plain: Any = builder.set_grid_idx) -> None:
        loads.evict()
        stores.evict()
        plain(*index)

    patched: dict[int, Any] = {}

    def patch_language(function: Any, plain: Any = interpreter._patch_lang) -> Any:
        # The interpreter would repeat this in every call of a device function, which takes most of its time.
        module = id(function.__globals__)
        if module not in patched:
            patched[module] = plain(function)
        return patched[module]

    with (
        mock.patch.object(interpreter, "_patch_lang", patch_language),
        mock.patch.multiple(builder, create_masked_load=load, create_masked_store=store, set_grid_idx=begin_program),
        np.errstate(all="ignore"),
    ):
        kernel.run(*args, grid=grid, warmup=False, **kwargs)
    return loads.nbytes + stores.nbytes
