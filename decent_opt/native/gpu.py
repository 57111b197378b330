"""Launchers for the Triton kernels in `triton_kernels.py`, their self-test, and the tables that they read.

All lists hold dense tensors of `DTYPES` on one GPU, and tensors at the same index have the same length and memory
order. No launcher syncs with the device. Callers also implement the same steps in torch, and compare the two
implementations before first use (`usable`).

Triton compiles another variant when an argument changes its type, so launchers convert all coefficients to float.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, lru_cache, wraps
from importlib.util import find_spec
from itertools import accumulate
from typing import Any, cast

import torch
from torch import Tensor

from decent_opt._pinned import uploaded
from decent_opt.native.cpu import check_lengths

logger = logging.getLogger(__name__)

BLOCK = 1024  # elements that a Triton program processes at a time
STRETCH = 8 * BLOCK  # total elements that one Triton program processes
AROUND = 2048  # the block of `correct_`, over which the rule for zeros averages; the same as in `mix.c`
DTYPES = (torch.float32, torch.bfloat16, torch.float16)
FUSED = {"enable_fp_fusion": True}  # Triton 3.9 warns if a launch relies on this default.

_FALLBACK = (
    "The Triton kernels are not used on %s. The torch operations that replace them need far more launches, which can "
    "add seconds to each step of a large model. %s"
)
REQUIREMENTS = "Triton needs a C compiler and Python.h (on Debian and Ubuntu, `apt install gcc python3-dev`)."

Operand = Sequence[Tensor]  # one tensor for each piece, or an empty list if the operand is absent


@cache
def usable(device: torch.device, alike: Callable[[torch.device], bool]) -> bool:
    """Return whether Triton is installed and its kernels match torch on this device.

    Args:
        alike: compares the kernels with torch. It runs once per process and device.
    """
    if device.type != "cuda":
        return False
    if find_spec("triton") is None:
        _warn_of_missing_triton(device)
        return False
    try:
        if alike(device):
            return True
        reason = "Their results differ from torch's on this device."
    except Exception as error:  # Triton, its compiler and the driver raise many exception types
        reason = f"{REQUIREMENTS} It failed with {type(error).__name__}: {error}"
    logger.warning(_FALLBACK, device, reason)
    return False


@cache
def _warn_of_missing_triton(device: torch.device) -> None:
    logger.warning(_FALLBACK, device, f"Run `pip install triton`. {REQUIREMENTS}")


def on(device: torch.device) -> AbstractContextManager[object]:
    """Return a context manager that makes `device` current, since Triton launches on the current device."""
    return torch.cuda.device(device) if device.type == "cuda" else nullcontext()


def current_stream(device: torch.device) -> object:
    """Return the device's current stream, or None on the CPU, as a key for memory that only one stream may use."""
    return None if device.type in ("cpu", "meta") else torch.get_device_module(device).current_stream(device)


def cached_per_stream[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Cache a function that uploads a table to the device that is its last argument.

    An upload is ordered only with the stream that was current. Another stream that waits for single buckets
    could overtake the upload of a table that the training stream has needed first.
    """
    plain: Callable[..., T] = function

    @lru_cache(maxsize=16384)  # each bucket needs about ten tables
    def cached(stream: object, *arguments: object) -> T:
        return plain(*arguments)

    @wraps(function)
    def lookup(*arguments: P.args, **_: P.kwargs) -> T:
        device = cast(torch.device, arguments[-1])
        return cached(torch.cuda.current_stream(device) if device.type == "cuda" else None, *arguments)

    lookup.cache_clear = cached.cache_clear  # type: ignore[attr-defined]
    return lookup


@cached_per_stream
def table(numbers: tuple[float, ...], dtype: torch.dtype, device: torch.device, /) -> Tensor:
    """Return a cached device tensor of numbers for kernels to read. The copy does not block the host."""
    return upload(numbers, dtype, device)


def upload(numbers: Sequence[float], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a new device tensor of numbers, without blocking the host."""
    return uploaded(torch.tensor(numbers, dtype=dtype, device="cpu"), device)


def random(rows: int, columns: int, device: torch.device) -> Tensor:
    """Return deterministic random inputs for testing kernels.

    They are float32 regardless of the default dtype, because the kernels interpret memory as float32.
    """
    generator = torch.Generator().manual_seed(0)
    return torch.randn(rows, columns, generator=generator, dtype=torch.float32, device="cpu").to(device)


def kernel(name: str) -> Any:
    """Return a kernel of `triton_kernels.py`."""
    from decent_opt.native import triton_kernels  # imported lazily, since Triton is optional

    return getattr(triton_kernels, name)


def uniform_(seed: int, out: Tensor) -> None:
    """Fill `out`, of shape (counters, 4), with uniform random numbers. See `compression/philox.py`."""
    with on(out.device):
        kernel("uniform")[(-(-len(out) // BLOCK),)](seed, len(out), out, BLOCK=BLOCK, **FUSED)


def correct_(
    x: Operand, remainders: Operand, z: Operand, gamma: float, copies: Operand, few: float, reach: float
) -> None:
    """Apply x <- x + gamma z in one launch. Only x may have a 16-bit dtype.

    A zero of x stays 0 unless |copy + reach z| exceeds `few` times the surrounding mean of |x - copy|
    (`local_steps/cpd/fused_ops.py`).
    """
    pieces = piece_table([x, remainders, copies, z])
    stretches = _stretches(tuple(map(Tensor.numel, x)), pieces.device)
    if gamma and (programs := len(stretches)):
        numbers = map(float, (gamma, few, reach))
        with on(pieces.device):  # A thread takes four elements of a block.
            kernel("correct")[(programs,)](stretches, pieces, *numbers, BLOCK=AROUND, num_warps=AROUND // 128, **FUSED)
    torch.autograd.graph.increment_version(x)


def samples(count: int, device: torch.device, dtype: torch.dtype = torch.float32) -> list[list[Tensor]]:
    """Return `count` deterministic vectors, split into pieces, for testing a kernel."""
    lengths = [3, STRETCH + 17, 700]
    return [list(row.split(lengths)) for row in random(count, sum(lengths), device).to(dtype)]


def are_close(found: Sequence[Tensor], expected: Sequence[Tensor]) -> bool:
    """Return whether a kernel's results on `samples` equal torch's, which rounds 16-bit values after each operation."""
    tolerance = max(1e-5, 4 * torch.finfo(found[0].dtype).eps)
    return torch.allclose(torch.cat(list(found)).float(), torch.cat(list(expected)).float(), tolerance, tolerance)


def piece_table(operands: Sequence[Operand]) -> Tensor:
    """Return the table `pieces` of `triton_kernels.py`. The pieces follow each other without gaps."""
    first = operands[0]
    check_lengths(*filter(None, operands))
    columns = [accumulate(map(Tensor.numel, first), initial=0), [DTYPES.index(p.dtype) for p in first]]
    columns += [[piece.data_ptr() for piece in operand] or [0] * len(first) for operand in operands]
    return table(tuple(number for row in zip(*columns, strict=False) for number in row), torch.int64, first[0].device)


@cached_per_stream
def _stretches(lengths: tuple[int, ...], device: torch.device, /) -> Tensor:
    """Divide pieces of these lengths among Triton programs, and return the (piece, begin, end) of each."""
    ends = torch.tensor(lengths)
    counts = (ends + STRETCH - 1) // STRETCH
    firsts = torch.cat([counts.new_zeros(1), counts.cumsum(0)])
    piece = torch.repeat_interleave(counts)
    begin = (torch.arange(len(piece)) - firsts[piece]) * STRETCH
    rows = torch.stack([piece, begin, torch.minimum(begin + STRETCH, ends[piece])], dim=1)
    return rows.to(device, non_blocking=True)
