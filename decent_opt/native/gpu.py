"""Launchers for the Triton kernels in `triton_kernels.py`, their self-test, and the tables that they read.

The kernels for the moments and the corrections of 1-bit sync each take one pass over memory, where torch operations
would take many. All lists hold dense tensors of `DTYPES` on one GPU, and tensors at the same index have the same length
and memory order. No launcher syncs with the device. Callers also implement the same steps in torch, and compare the two
implementations before first use (`usable`).

Triton compiles another variant when an argument changes its type, so launchers convert all coefficients to float.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, lru_cache, wraps
from importlib.util import find_spec
from itertools import accumulate
from typing import Any, NamedTuple, ParamSpec, TypeVar, cast

import torch
from torch import Tensor

from decent_opt.native.cpu import Drift, Moments, check_lengths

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

P = ParamSpec("P")
T = TypeVar("T")
Operand = Sequence[Tensor]  # one tensor for each piece, or an empty list if the operand is absent


class Signs(NamedTuple):
    """A weighted sum of sign-compressed messages, as the tables that `triton_kernels.py` describes."""

    segments: Tensor
    cuts: Tensor
    segment_count: int
    messages: Tensor
    units: Tensor
    terms: int
    chunks: int


class Slice(NamedTuple):
    """A flat second moment, its offset in a payload, and the factor that is applied to it or to its change."""

    v: Tensor
    offset: int
    factor: float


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


def cached_per_stream(function: Callable[P, T]) -> Callable[P, T]:
    """Cache a function that uploads a table to the device that is its last argument.

    An upload is ordered only with the stream that was current. A reducer's stream waits for single buckets, so it
    could overtake the upload of a table that the training stream has needed first.
    """
    plain: Callable[..., T] = function

    @lru_cache(maxsize=16384)  # each bucket needs about ten tables, and a few for each part of the second moment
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
    host = torch.empty(len(numbers), dtype=dtype, device="cpu", pin_memory=device.type == "cuda")
    return host.copy_(torch.tensor(numbers, dtype=dtype, device="cpu")).to(device, non_blocking=True)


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


def products(g: Sequence[Tensor], m: Sequence[Tensor]) -> Tensor:
    """Return <g, m>, ||g||^2 and ||m||^2 for each tensor in float32, with shape (tensors, 3).

    The summation order is fixed, so ranks with equal inputs get bit-identical results.
    """
    stretches, firsts = _stretches(tuple(map(Tensor.numel, g)), g[0].device)
    partial = g[0].new_empty(len(stretches), 3, dtype=torch.float32)
    sums = partial.new_empty(len(g), 3)
    _launch("products", [g, m], partial)
    with on(sums.device):
        kernel("totals")[(len(g),)](firsts, partial, sums, BLOCK=BLOCK, **FUSED)
    return sums


def add_squares_(
    v: Sequence[Tensor], m: Sequence[Tensor], g: Sequence[Tensor], of_v: float, of_m: float, of_g: float, least: float,
    skipped: Tensor | None,
) -> None:  # fmt: skip
    """Apply v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0), unless the float32 scalar `skipped` is nonzero."""
    if skipped is None:
        skipped = table((0.0,), torch.float32, v[0].device)
    _launch("add_squares", [v, m, g], *map(float, (of_v, of_m, of_g, least)), skipped)


def guard_squares_(operands: Sequence[Sequence[Tensor]], coefficients: Sequence[float], completes: bool) -> None:
    """Run the first or the second half of `guarded_estimate.py`.

    Args:
        operands: v, m, g, and the memory for the old v.
        coefficients: of_v, of_m, of_g, beta2, and the share of v that the second half keeps at least.
    """
    _launch("guard_squares", operands, *map(float, coefficients), int(completes))


def correct_(
    x: Sequence[Tensor],
    remainders: Sequence[Tensor],
    z: Sequence[Tensor] | Signs,
    gamma: float,
    momenta: Sequence[Moments | Drift | None] = (),
    copies: Sequence[Tensor] = (),
    few: float = 0.0,
    reach: float = 1.0,
) -> None:
    """Apply x <- x + gamma z and the momentum correction by z (see `Moments` and `Drift`) in one pass.

    Pieces with the same coefficients share one launch. Adam's moments have the dtype of x; all else is float32.

    Args:
        copies: if given, a zero of x stays 0 unless |copy + reach z| exceeds `few` times the surrounding mean of
            |x - copy| (`buckets/fused_ops.py`). The momentum correction never moves a zero.
    """
    device = x[0].device
    one = table((1.0,), torch.float32, device)
    unused = table((0,), torch.int64, device)
    signs = z if isinstance(z, Signs) else Signs(unused, unused, 0, unused, one, 0, 0)
    stored = () if isinstance(z, Signs) else z
    offsets = list(accumulate(map(Tensor.numel, x), initial=0))

    # Group the pieces by their number of moments, and by factor, rate, ahead, bound, most and decay.
    groups = defaultdict[tuple[Any, ...], list[tuple[int, tuple[Tensor, ...]]]](list)
    for i, state in enumerate(momenta or [None] * len(x)):
        moments: tuple[Tensor, ...] = ()
        key: tuple[Any, ...] = one, 0, 0, 0, 0, 0
        if isinstance(state, Moments):
            moments = state.m, state.v
            key = one if state.factor is None else state.factor, state.rate, state.ahead, state.bound, state.most, 0
        elif isinstance(state, Drift):
            moments = (state.u,)
            key = one, state.rate, state.ahead, 0, 0, state.decay
        if moments or gamma:
            groups[(len(moments), *key)].append((i, moments))

    for (kept, factor, *coefficients), rows in groups.items():
        operands = [[vector[i] for i, _ in rows] if vector else [] for vector in (x, remainders, copies, stored)]
        operands += [[moments[j] for _, moments in rows] if j < kept else [] for j in range(2)]
        arguments = *signs, *map(float, (gamma, few, reach)), factor, *map(float, coefficients)
        _launch("correct", operands, *arguments, offsets=[offsets[i] for i, _ in rows], block=AROUND)
    torch.autograd.graph.increment_version(x)


def logs_encode(slices: Sequence[Slice], shift: float, out: Tensor) -> None:
    """Write the header of a payload of `second_moment_sync.py`, and the codes of factor v for these slices."""
    largest = out.new_zeros((), dtype=torch.float32)
    _launch_slices("logs_largest", slices, largest)
    _launch_slices("logs_encode", slices, largest, float(shift), out)


def logs_mean(payloads: Sequence[Tensor], out: Tensor) -> None:
    """Decode the mean of payloads of `second_moment_sync.py` into `out`. There must be at least one."""
    addresses = table(tuple(payload.data_ptr() for payload in payloads), torch.int64, out.device)
    _launch("logs_mean", [[out]], addresses, len(payloads))


def average_squares_(slices: Sequence[Slice], sent: Tensor, mean: Tensor) -> None:
    """Apply `second_moment_sync.average_` to these slices, whose factors are the weights."""
    _launch_slices("average_squares", slices, sent, mean)


def samples(count: int, device: torch.device, dtype: torch.dtype = torch.float32) -> list[list[Tensor]]:
    """Return `count` deterministic vectors, split into pieces, for testing a kernel."""
    lengths = [3, STRETCH + 17, 700]
    return [list(row.split(lengths)) for row in random(count, sum(lengths), device).to(dtype)]


def are_close(found: Sequence[Tensor], expected: Sequence[Tensor]) -> bool:
    """Return whether a kernel's results on `samples` equal torch's, which rounds 16-bit values after each operation."""
    tolerance = max(1e-5, 4 * torch.finfo(found[0].dtype).eps)
    return torch.allclose(torch.cat(list(found)).float(), torch.cat(list(expected)).float(), tolerance, tolerance)


def piece_table(operands: Sequence[Operand], offsets: Sequence[int] | None = None) -> Tensor:
    """Return the table `pieces` of `triton_kernels.py`. By default, the pieces follow each other without gaps."""
    first = operands[0]
    check_lengths(*filter(None, operands))
    columns = [offsets or accumulate(map(Tensor.numel, first), initial=0), [DTYPES.index(p.dtype) for p in first]]
    columns += [[piece.data_ptr() for piece in operand] or [0] * len(first) for operand in operands]
    return table(tuple(number for row in zip(*columns, strict=False) for number in row), torch.int64, first[0].device)


def _launch(
    name: str, operands: Sequence[Operand], *arguments: object, offsets: Sequence[int] | None = None, block: int = BLOCK
) -> None:
    """Launch a kernel that has one program per stretch, with four elements of a block per thread."""
    pieces = piece_table(operands, offsets)
    stretches, _ = _stretches(tuple(map(Tensor.numel, operands[0])), pieces.device)
    if programs := stretches.shape[0]:
        with on(pieces.device):
            kernel(name)[(programs,)](stretches, pieces, *arguments, BLOCK=block, num_warps=block // 128, **FUSED)


def _launch_slices(name: str, slices: Sequence[Slice], *arguments: object) -> None:
    """Launch a kernel once for each distinct factor. Usually all slices have the same."""
    for factor in dict.fromkeys(part.factor for part in slices):
        parts = [part for part in slices if part.factor == factor]
        _launch(name, [[part.v for part in parts]], float(factor), *arguments, offsets=[part.offset for part in parts])


@cached_per_stream
def _stretches(lengths: tuple[int, ...], device: torch.device, /) -> tuple[Tensor, Tensor]:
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
