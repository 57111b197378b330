"""Argmax compression: the index and sign of the largest of every 31 elements, in 6 bits.

It preserves more of a vector per bit than sign compression, and needs no sorting, unlike top-k. A chunk is viewed as 31
rows of 128 columns, and each column is a group. Adjacent elements, which tend to be large together, thus do not
compete.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor
from torch.nn import functional

from decent_opt.compression import wire
from decent_opt.compression.base import Compressor, Key, Layout, wide
from decent_opt.compression.registry import register
from decent_opt.errors import DecentError
from decent_opt.native import cpu

ROWS, COLUMNS = 31, 128  # as in native/kernels.c
CHUNK = ROWS * COLUMNS
NOTHING, NEGATIVE = 31, 32  # special values of a code, which is otherwise a row index


@register
@dataclass(frozen=True)
class ArgMax(Compressor):
    """Q(x) = scale sign(x) at the largest |x| of each column (the first in a tie), and 0 elsewhere.

    A column is dropped if its maximum is at most half the mean of the chunk's column maxima, so zeros stay zero. The
    scale is the mean of the remaining maxima. Q is contractive: they include the overall maximum and half of the sum,
    so delta >= 1 / (2 chunk).

    Wire format: one scale per chunk in float32 (float64 for float64), then four codes per three bytes, which is 0.2
    bits per element. The last chunk has the smallest multiple of four columns that fits it.
    """

    name: ClassVar[str] = "argmax"

    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        return wire.length(*_sections(layout.numel, dtype))

    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        if _is_native(x):
            cpu.argmax_encode(x, *_cut(out, x))
            return
        for piece, scales, packed, columns in _pieces(x, out):
            if missing := len(scales) * ROWS * columns - len(piece):
                piece = functional.pad(piece, (0, missing))
            chunks = piece.reshape(-1, ROWS, columns)
            largest, rows = chunks.abs().max(dim=1, keepdim=True)
            largest = largest.to(scales.dtype)
            silent = largest <= largest.mean(dim=2, keepdim=True).nan_to_num_(posinf=0.0) / 2
            total = largest.masked_fill_(silent, 0).sum(dim=(1, 2))
            torch.div(total, (columns - silent.sum(dim=(1, 2))).clamp_(min=1), out=scales)
            codes = rows.add(chunks.gather(1, rows) < 0, alpha=NEGATIVE).masked_fill_(silent, NOTHING)
            packed.copy_(_regroup(codes, 6, 8))

    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        if _is_native(acc):
            cpu.argmax_add_(acc, *_cut(message, acc), weight)
            return
        for piece, scales, packed, columns in _pieces(acc, message):
            codes, size = _regroup(packed, 8, 6).view(-1, columns), (scales * weight)[:, None]
            silent = codes == NOTHING
            values = torch.where(codes < NEGATIVE, size, -size).masked_fill_(silent, 0)
            chunks = piece.view(len(scales), -1)
            places = torch.arange(columns, device=acc.device).add(codes % NEGATIVE, alpha=columns)
            chunks.scatter_add_(1, places.masked_fill_(silent, 0), values.to(acc.dtype))

    def delta(self, layout: Layout) -> float:
        return 1 / (2 * CHUNK)

    def typical_delta(self, layout: Layout) -> float:
        return 2.33**2 / ROWS  # the largest of 31 Gaussian magnitudes is 2.33 on average

    @property
    def gamma(self) -> float:
        return 0.06  # the value of top-k at the same density


def _sections(numel: int, dtype: torch.dtype) -> tuple[tuple[int, torch.dtype], ...]:
    return (-(-numel // CHUNK), wide(dtype)), (3 * -(-numel // (4 * ROWS)), torch.uint8)


def _cut(message: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
    """Split a message into scales and codes. Check its length, since compiled code would read past the end."""
    sections = _sections(len(x), x.dtype)
    if len(message) < (needed := wire.length(*sections)):
        raise DecentError(f"an argmax message must have {needed} bytes for {len(x)} elements, got {len(message)}")
    scales, packed = wire.cut(message, *sections)
    return scales, packed


def _pieces(x: Tensor, message: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor, int]]:
    """Yield (elements, scales, bytes, columns) for all full chunks together, then for a shorter last chunk."""
    scales, packed = _cut(message, x)
    whole = len(x) // CHUNK
    end = whole * COLUMNS // 4 * 3
    if whole:
        yield x[: whole * CHUNK], scales[:whole], packed[:end], COLUMNS
    if whole < len(scales):
        yield x[whole * CHUNK :], scales[whole:], packed[end:], (len(packed) - end) // 3 * 4


def _regroup(numbers: Tensor, bits: int, into: int) -> Tensor:
    """Repack `bits`-bit integers as `into`-bit integers, least significant first within each 24-bit word."""
    words = (numbers.reshape(-1, 24 // bits) << torch.arange(0, 24, bits, device=numbers.device)).sum(1, keepdim=True)
    return (words >> torch.arange(0, 24, into, device=numbers.device)).bitwise_and_(2**into - 1).view(-1)


def _is_native(x: Tensor) -> bool:
    return x.device.type == "cpu" and x.dtype == torch.float32 and x.is_contiguous() and cpu.available()
