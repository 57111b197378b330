"""Run the real Triton kernels: on the real or emulated GPU, or else on CPU tensors in Triton's interpreter.

A test module that imports this one is skipped where Triton is missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from emulated_gpu import kernels

triton = pytest.importorskip("triton")
DEVICE = torch.device("cuda", 0) if torch.cuda.is_available() else torch.device("cpu")


@pytest.fixture(autouse=True)
def real_kernels() -> Iterator[None]:
    with kernels.triton(), np.errstate(all="ignore"):  # The interpreter also computes the masked lanes.
        yield


@contextmanager
def launched(run: bool = True) -> Iterator[set[tuple[str, str]]]:
    """Select the real kernels, and collect the name and the specialization of each one that is launched."""
    variants = set()

    def launch(kernel: Any, grid: Any, *args: Any, **kwargs: Any) -> None:
        variants.add((kernel.fn.__name__, str(_binder(kernel)(*args, **kwargs)[1:])))
        if run:
            kernel.run(*args, grid=grid, warmup=False, **kwargs)

    interface = triton.runtime.KernelInterface
    with kernels.triton(), mock.patch.object(interface, "__getitem__", lambda *args: partial(launch, *args)):
        yield variants


@cache
def _binder(kernel: Any) -> Callable[..., Any]:
    """Return Triton's own function that derives a specialization from the arguments of a launch."""
    if not isinstance(kernel, triton.JITFunction):
        kernel = triton.JITFunction(kernel.fn, **kernel.kwargs)
    backend = triton.compiler.make_backend(triton.backends.compiler.GPUTarget("cuda", 90, 32))
    return triton.runtime.jit.create_function_from_signature(kernel.signature, kernel.params, backend)
