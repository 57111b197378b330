"""Triton's kernels (triton_kernels.py) on a GPU: whether they are used, and the tables that they read.

Triton's kernels for moments and drifts with a common model: each is one pass over memory, where torch takes many.

All lists hold dense float32 tensors of one GPU, and those at the same place have one length and memory order. The host
does not wait. The callers have the same steps in torch, and compare the two first (`gpu.usable`).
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


STRETCH = 8 * BLOCK  # elements of one program


def products(g: Sequence[Tensor], m: Sequence[Tensor]) -> Tensor:
    """<g, m>, ||g||^2 and ||m||^2, (tensors, 3). Sums have a fixed order: ranks with equal copies get equal bits."""
    stretches, firsts = _stretches(tuple(map(Tensor.numel, g)), g[0].device)
    partial, sums = (g[0].new_empty(rows, 3) for rows in (len(stretches), len(g)))
    _launch("products", [g, m], partial)
    with on(sums.device):
        _kernels().totals[(len(g),)](firsts, partial, sums, BLOCK=BLOCK)
    return sums


def add_squares_(
    v: Sequence[Tensor], m: Sequence[Tensor], g: Sequence[Tensor], of_v: float, of_m: float, of_g: float, least: float,
    skipped: Tensor | None,
) -> None:  # fmt: skip
    """v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0), unless `skipped`, (), is not 0."""
    _launch("add_squares", [v, m, g], of_v, of_m, of_g, least, skipped)


def pull_(moments: Sequence[Moments | None], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """What `Moments` says, in a launch for all pieces with the same numbers; x stays where it is 0."""
    alike = defaultdict[tuple[Any, ...], list[tuple[Tensor, ...]]](list)
    for one, pull, piece in zip(moments, pulls, x, strict=True):
        if one is not None:
            alike[one.rate, one.bound, one.factor, one.ahead, one.most].append((piece, one.m, one.v, pull))
    for numbers, rows in alike.items():
        _launch("pull", list(zip(*rows, strict=True)), *numbers)
    torch.autograd.graph.increment_version(x)


def follow_(drifts: Sequence[Drift | None], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """The same for what `Drift` says."""
    alike = defaultdict[tuple[float, ...], list[tuple[Tensor, ...]]](list)
    for one, pull, piece in zip(drifts, pulls, x, strict=True):
        if one is not None:
            alike[one.decay, one.rate, one.ahead].append((piece, one.u, pull))
    for numbers, rows in alike.items():
        _launch("follow", list(zip(*rows, strict=True)), *numbers)
    torch.autograd.graph.increment_version(x)


def samples(count: int, device: torch.device) -> list[list[Tensor]]:
    """So many vectors in pieces to try a kernel on, the same at each call."""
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
    from decent_opt.native import triton_kernels  # Triton need not be there

    return triton_kernels


@lru_cache(maxsize=4096)
def _stretches(lengths: tuple[int, ...], device: torch.device) -> tuple[Tensor, Tensor]:
    """Piece, begin and end of each program; the first program of each piece, and their number."""
    ends = torch.tensor(lengths)
    counts = (ends + STRETCH - 1) // STRETCH
    firsts, piece = torch.cat([counts.new_zeros(1), counts.cumsum(0)]), torch.repeat_interleave(counts)
    begin = (torch.arange(len(piece)) - firsts[piece]) * STRETCH
    rows = torch.stack([piece, begin, torch.minimum(begin + STRETCH, ends[piece])], dim=1)
    return rows.to(device, non_blocking=True), firsts.to(device, non_blocking=True)
