"""Run Triton kernels on the emulated GPU, in Triton's interpreter.

The checker gets the addresses that a kernel really loads and stores, including those that it finds in tables.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor

from emulated_gpu.build import native

_lock = threading.Lock()  # The interpreter keeps its state in globals.


def install(interpreter: ModuleType) -> None:
    """Patch `triton.runtime.interpreter`."""
    executor = interpreter.GridExecutor
    run = executor.__call__

    def launch(kernel: Any, *arguments: Any, **options: Any) -> None:
        name = f"triton {kernel.fn.__name__}"
        device = torch.device("cuda", torch.cuda.current_device())  # Triton launches on the current device.
        for value in (*arguments, *options.values()):
            if isinstance(value, Tensor) and value.device != device and not value.is_pinned():
                native().fail_on_mismatch(name, device, value.device)
        with _lock:
            reads, writes = _accesses_of(interpreter, lambda: run(kernel, *arguments, **options))
        native().launch_at(name, _ranges(reads), _ranges(writes))

    executor.__call__ = launch
    # The interpreter would copy the arguments to the host and back, but their memory is already there.
    executor._init_args_hst = lambda kernel, arguments, options: (arguments, options)
    executor._restore_args_dev = lambda *_: None
    # TRL's kernels call these functions of CUDA's math library, which the interpreter lacks.
    libdevice = import_module("triton.language.extra.libdevice")
    for name in ("expm1", "log1p"):
        setattr(libdevice, name, partial(_elementwise, interpreter, getattr(np, name)))


def _elementwise(interpreter: ModuleType, function: np.ufunc, values: Any) -> Any:
    return type(values)(interpreter.interpreter_builder.unary_op(values.handle, function), values.type)


def _accesses_of(interpreter: ModuleType, run: Callable[[], None]) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Run a kernel, and return the [begin, end) addresses of the elements that it has read and written."""
    builder = interpreter.interpreter_builder
    reads: list[np.ndarray] = []
    writes: list[np.ndarray] = []
    patched: dict[int, Any] = {}

    def watching(name: str, found: list[np.ndarray], pointer_index: int, mask_index: int) -> Any:
        plain = getattr(builder, name)

        def call(*arguments: Any, **options: Any) -> Any:
            pointers = arguments[pointer_index]
            addresses, is_active = np.broadcast_arrays(pointers.data, arguments[mask_index].data)
            begins = addresses[is_active.astype(bool)].astype(np.int64)
            found.append(np.stack([begins, begins + max(1, pointers.get_element_ty().primitive_bitwidth // 8)]))
            return plain(*arguments, **options)

        return mock.patch.object(builder, name, call)

    def patch_language(function: Any, plain: Any = interpreter._patch_lang) -> Any:
        # The interpreter would repeat this in every call of a device function, which takes most of its time.
        module = id(function.__globals__)
        if module not in patched:
            patched[module] = plain(function)
        return patched[module]

    with (
        watching("create_masked_load", reads, 0, 1),
        watching("create_masked_store", writes, 0, 2),
        watching("create_atomic_rmw", writes, 1, 3),
        mock.patch.object(interpreter, "_patch_lang", patch_language),
        np.errstate(all="ignore"),  # Masked lanes compute with arbitrary values.
    ):
        run()
    return reads, writes


def _ranges(accesses: list[np.ndarray]) -> list[tuple[int, int]]:
    """Merge accesses that overlap or touch."""
    begins, ends = np.sort(np.concatenate([np.empty((2, 0), np.int64), *accesses], axis=1))
    gaps = np.flatnonzero(begins[1:] > ends[:-1])
    return list(zip(np.r_[begins[:1], begins[gaps + 1]].tolist(), np.r_[ends[gaps], ends[-1:]].tolist(), strict=True))
