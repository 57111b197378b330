"""Triton's kernels (triton_kernels.py) on a GPU: whether they are used, and the tables that they read."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, lru_cache
from importlib.util import find_spec

import torch
from torch import Tensor

logger = logging.getLogger(__name__)

BLOCK = 1024  # numbers that a program works on at a time


@cache
def usable(device: torch.device, alike: Callable[[torch.device], bool]) -> bool:
    """Is there Triton, and does it give what torch gives? `alike` tries it, the first time that a process asks."""
    if device.type != "cuda" or find_spec("triton") is None:
        return False
    try:
        if alike(device):
            return True
        reason = "they give other values here"
    except Exception as error:  # of Triton, its compiler or the driver, which have many of their own
        reason = f"{type(error).__name__}: {error}"
    logger.warning("Triton's kernels are not used on %s, and torch's, which are more and smaller: %s", device, reason)
    return False


def on(device: torch.device) -> AbstractContextManager[object]:
    """Triton launches where the current device is."""
    return torch.cuda.device(device) if device.type == "cuda" else nullcontext()


@lru_cache(maxsize=16384)  # a bucket has about ten
def table(numbers: tuple[float, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Numbers for kernels to read. Those of a bucket are the same in every round.

    The host does not wait for the copy. Kernels of another stream come after this one's anyway, for the parameters.
    """
    host = torch.empty(len(numbers), dtype=dtype, device="cpu", pin_memory=device.type == "cuda")
    return host.copy_(torch.tensor(numbers, dtype=dtype, device="cpu")).to(device, non_blocking=True)


def random(rows: int, columns: int, device: torch.device) -> Tensor:
    """Numbers to try kernels on, the same at each call. Kernels take memory for float32, whatever the default is."""
    generator = torch.Generator().manual_seed(0)
    return torch.randn(rows, columns, generator=generator, dtype=torch.float32, device="cpu").to(device)


def uniform_(seed: int, out: Tensor) -> None:
    """Fill `out`, (counters, 4), with random numbers; see `compression.philox`."""
    from decent_opt.native import triton_kernels  # Triton need not be there

    with on(out.device):
        triton_kernels.uniform[(-(-len(out) // BLOCK),)](seed, len(out), out, BLOCK=BLOCK)
