"""Blockwise top-k sparsification: the largest elements of each block, with indices as narrow as the block allows."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from decent_opt.compression import wire
from decent_opt.compression.base import Compressor, Key, Layout
from decent_opt.compression.registry import register
from decent_opt.config.options import share, whole
from decent_opt.errors import ConfigError

# Blocks processed per call: a few megabytes, so that the magnitudes stay in the cache.
ROWS = 1024


@register
@dataclass(frozen=True)
class TopK(Compressor):
    """Q(x) keeps the k = max(1, round(share * block)) elements of largest magnitude in each block.

    The last block may be shorter, and ties are broken arbitrarily. Q is contractive: the kept elements are at least as
    large as the average, so delta is the minimum of k / length over the blocks.

    Wire format: the values in the dtype of x, then their indices in the block, in 1 byte (blocks up to 256) or 2.
    """

    name: ClassVar[str] = "topk"
    options = (share("share", 0.01), whole("block", 1, default=1024))

    share: float = 0.01
    block: int = 1024

    def __post_init__(self) -> None:
        if self.block > 1 << 16:
            raise ConfigError(f"compressor option block of topk must be an integer <= 65536, got {self.block}")

    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        return wire.length(*self._sections(layout, dtype))

    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        values, places = wire.cut(out, *self._sections(layout, x.dtype))
        for begin, rows, width, at, k in self._slabs(x):
            blocks = x[begin : begin + rows * width].view(rows, width)
            chosen = torch.topk(blocks.abs(), k, dim=1, sorted=False).indices
            torch.gather(blocks, 1, chosen, out=values[at : at + rows * k].view(rows, k))
            # Indices from 2^15 up wrap to negative int16 values, and the decoder's mask restores them.
            places[at : at + rows * k].copy_(chosen.view(-1))

    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        values, places = wire.cut(message, *self._sections(layout, acc.dtype))
        for begin, rows, width, at, k in self._slabs(acc):
            blocks = acc[begin : begin + rows * width].view(rows, width)
            chosen = places[at : at + rows * k].view(rows, k).long().bitwise_and_(0xFFFF)
            blocks.scatter_add_(1, chosen, values[at : at + rows * k].view(rows, k) * weight)

    def delta(self, layout: Layout) -> float:
        whole, rest = divmod(layout.numel, self.block)
        kept = [self._k(n) / n for n in [self.block] * (whole > 0) + [rest] * (rest > 0)]
        return min(kept, default=1.0)

    @property
    def gamma(self) -> float:
        return step_size(self.share)

    def _k(self, length: int) -> int:
        return max(1, round(self.share * length))

    def _sections(self, layout: Layout, dtype: torch.dtype) -> tuple[tuple[int, torch.dtype], ...]:
        whole, rest = divmod(layout.numel, self.block)
        kept = whole * self._k(self.block) + (self._k(rest) if rest else 0)
        return (kept, dtype), (kept, torch.uint8 if self.block <= 256 else torch.int16)

    def _slabs(self, x: Tensor) -> Iterator[tuple[int, int, int, int, int]]:
        """Yield (first element, number of blocks, block length, offset in the message, k) for each batch of blocks."""
        whole, rest = divmod(x.numel(), self.block)
        step = ROWS if x.device.type == "cpu" else max(1, whole)
        at, k = 0, self._k(self.block)
        for row in range(0, whole, step):
            rows = min(step, whole - row)
            yield row * self.block, rows, self.block, at, k
            at += rows * k
        if rest:
            yield whole * self.block, 1, rest, at, self._k(rest)


def step_size(share: float) -> float:
    """Return gamma from a power law through 0.03 at a share of 1 % and 0.15 at 10 %.

    At 10 %, a gamma of 0.35 diverges on a ring of 8.
    """
    return min(0.4, 0.03 * (share / 0.01) ** 0.7)
