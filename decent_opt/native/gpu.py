"""Launchers for the Triton kernels in `triton_kernels.py`, their self-test, and the tables that they read.

The kernels for the moments and the momentum correction of 1-bit sync each take one pass over memory, where torch
operations would take many. All lists hold dense float32 tensors on one GPU, and tensors at the same index have the same
length and memory order. No launcher syncs with the device. Callers also implement the same steps in torch, and compare
the two implementations before first use (`usable`).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, lru_cache
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from decent_opt.native.cpu import Drift, Moments, check_lengths

logger = logging.getLogger(__name__)

BLOCK = 1024  # elements that a Triton program processes at a time
STRETCH = 8 * BLOCK  # total elements that one Triton program processes


@cache
def usable(device: torch.device, alike: Callable[[torch.device], bool]) -> bool:
    """Return whether Triton is installed and its kernels match torch on this device.

    Args:
        alike: compares the kernels with torch. It runs once per process and device.
    """
    if device.type != "cuda" or find_spec("triton") is None:
        return False
    try:
        if alike(device):
            return True
        reason = "they give other values here"
    except Exception as error:  # Triton, its compiler and the driver raise many exception types
        reason = f"{type(error).__name__}: {error}"
    logger.warning("Triton's kernels are not used on %s, and torch's, which are more and smaller: %s", device, reason)
    return False


def on(device: torch.device) -> AbstractContextManager[object]:
    """Return a context manager that makes `device` current, since Triton launches on the current device."""
    return torch.cuda.device(device) if device.type == "cuda" else nullcontext()


def current_stream(device: torch.device) -> object:
    """Return the device's current stream, or None on the CPU, as a key for memory that only one stream may use."""
    return None if device.type in ("cpu", "meta") else torch.get_device_module(device).current_stream(device)


@lru_cache(maxsize=16384)  # each bucket needs about ten tables
def table(numbers: tuple[float, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a cached device tensor of numbers for kernels to read. A bucket's tables are the same in every round.

    The copy does not block the host. Kernels on another stream already wait for this stream, because they need the
    parameters.
    """
    host = torch.empty(len(numbers), dtype=dtype, device="cpu", pin_memory=device.type == "cuda")
    return host.copy_(torch.tensor(numbers, dtype=dtype, device="cpu")).to(device, non_blocking=True)


def random(rows: int, columns: int, device: torch.device) -> Tensor:
    """Return deterministic random inputs for testing kernels.

    They are float32 regardless of the default dtype, because the kernels interpret memory as float32.
    """
    generator = torch.Generator().manual_seed(0)
    return torch.randn(rows, columns, generator=generator, dtype=torch.float32, device="cpu").to(device)


def uniform_(seed: int, out: Tensor) -> None:
    """Fill `out`, of shape (counters, 4), with uniform random numbers. See `compression/philox.py`."""
    from decent_opt.native import triton_kernels  # imported lazily, since Triton is optional

    with on(out.device):
        triton_kernels.uniform[(-(-len(out) // BLOCK),)](seed, len(out), out, BLOCK=BLOCK)


def products(g: Sequence[Tensor], m: Sequence[Tensor]) -> Tensor:
    """Return <g, m>, ||g||^2 and ||m||^2 for each tensor, with shape (tensors, 3).

    The summation order is fixed, so ranks with equal inputs get bit-identical results.
    """
    stretches, firsts = _stretches(tuple(map(Tensor.numel, g)), g[0].device)
    partial = g[0].new_empty(len(stretches), 3)
    sums = g[0].new_empty(len(g), 3)
    _launch("products", [g, m], partial)
    with on(sums.device):
        _kernels().totals[(len(g),)](firsts, partial, sums, BLOCK=BLOCK)
    return sums


def add_squares_(
    v: Sequence[Tensor], m: Sequence[Tensor], g: Sequence[Tensor], of_v: float, of_m: float, of_g: float, least: float,
    skipped: Tensor | None,
) -> None:  # fmt: skip
    """Apply v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0), unless the scalar `skipped` is nonzero."""
    _launch("add_squares", [v, m, g], of_v, of_m, of_g, least, skipped)


def pull_(moments: Sequence[Moments | None], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """Apply Adam's momentum correction (see `Moments`), leaving the zeros of x unchanged.

    Pieces with the same coefficients share one launch.
    """
    groups = defaultdict[tuple[Any, ...], list[tuple[Tensor, ...]]](list)
    for state, pull, piece in zip(moments, pulls, x, strict=True):
        if state is not None:
            key = (state.rate, state.bound, state.factor, state.ahead, state.most)
            groups[key].append((piece, state.m, state.v, pull))
    for coefficients, rows in groups.items():
        _launch("pull", list(zip(*rows, strict=True)), *coefficients)
    torch.autograd.graph.increment_version(x)


def follow_(drifts: Sequence[Drift | None], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """Apply SGD's momentum correction (see `Drift`), leaving the zeros of x unchanged.

    Pieces with the same coefficients share one launch.
    """
    groups = defaultdict[tuple[float, ...], list[tuple[Tensor, ...]]](list)
    for state, pull, piece in zip(drifts, pulls, x, strict=True):
        if state is not None:
            groups[state.decay, state.rate, state.ahead].append((piece, state.u, pull))
    for coefficients, rows in groups.items():
        _launch("follow", list(zip(*rows, strict=True)), *coefficients)
    torch.autograd.graph.increment_version(x)


def samples(count: int, device: torch.device) -> list[list[Tensor]]:
    """Return `count` deterministic vectors, split into pieces, for testing a kernel."""
    lengths = [3, STRETCH + 17, 700]
    return [list(row.split(lengths)) for row in random(count, sum(lengths), device)]


def _launch(name: str, vectors: Sequence[Sequence[Tensor]], *arguments: object) -> None:
    check_lengths(*vectors)
    device = vectors[0][0].device
    stretches, _ = _stretches(tuple(map(Tensor.numel, vectors[0])), device)
    addresses = [table(tuple(piece.data_ptr() for piece in vector), torch.int64, device) for vector in vectors]
    if len(stretches):
        with on(device):
            getattr(_kernels(), name)[(len(stretches),)](stretches, *addresses, *arguments, BLOCK=BLOCK)


def _kernels() -> Any:
    from decent_opt.native import triton_kernels  # imported lazily, since Triton is optional

    return triton_kernels


@lru_cache(maxsize=4096)
def _stretches(lengths: tuple[int, ...], device: torch.device) -> tuple[Tensor, Tensor]:
    """Divide pieces of these lengths among Triton programs.

    Returns:
        The (piece, begin, end) of each program, and the first program of each piece followed by the program count.
    """
    ends = torch.tensor(lengths)
    counts = (ends + STRETCH - 1) // STRETCH
    firsts = torch.cat([counts.new_zeros(1), counts.cumsum(0)])
    piece = torch.repeat_interleave(counts)
    begin = (torch.arange(len(piece)) - firsts[piece]) * STRETCH
    rows = torch.stack([piece, begin, torch.minimum(begin + STRETCH, ends[piece])], dim=1)
    return rows.to(device, non_blocking=True), firsts.to(device, non_blocking=True)
