"""Random-block sparsification. The sender and the receivers sample blocks with the same key, so no indices are sent."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from decent_opt.compression.base import Compressor, Key, Layout
from decent_opt.compression.blocks import EvenBlocks, draw, kept_of
from decent_opt.compression.registry import register
from decent_opt.config.options import choice, share, whole


@register
@dataclass(frozen=True)
class RandomBlocks(Compressor):
    """Q(x) keeps k = max(1, round(share * m)) of the m blocks of the vector, uniformly without replacement.

    Long blocks are fast, because contiguous memory access is cheap. With too few blocks, however, a round updates large
    parts of the vector and leaves others stale for a long time. Blocks are therefore shortened until m >= 32 / share.

    Contractive, delta = k / m. With unbiased=yes the values are scaled by m / k: then E Q(x) = x, omega = m / k - 1.

    Wire format: only the chosen blocks, in the dtype of x. The last block of the vector is padded with zeros.
    The message is `share` times the size of x.
    """

    name: ClassVar[str] = "random-blocks"
    options = (share("share", 0.125), whole("block", 1, default=16384), choice("unbiased", ["no", "yes"]))

    share: float = 0.125
    block: int = 16384
    unbiased: str = "no"

    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        blocks = self._blocks(layout)
        return kept_of(blocks.count, self.share) * blocks.length * dtype.itemsize

    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        if layout.numel:
            blocks = self._blocks(layout)
            blocks.pack(x, draw(key, blocks.count, kept_of(blocks.count, self.share)), out.view(x.dtype))

    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        if layout.numel:
            blocks = self._blocks(layout)
            chosen = draw(key, blocks.count, kept_of(blocks.count, self.share))
            scale = blocks.count / len(chosen) if self.unbiased == "yes" else 1.0
            blocks.add_(acc, chosen, message.view(acc.dtype), weight * scale)

    def delta(self, layout: Layout) -> float | None:
        return None if self.unbiased == "yes" else self._kept_share(layout)

    def omega(self, layout: Layout) -> float | None:
        return 1.0 / self._kept_share(layout) - 1.0 if self.unbiased == "yes" else None

    def unbiased_form(self) -> Compressor:
        return replace(self, unbiased="yes")

    @property
    def gamma(self) -> float:
        """Proportional to `share`. At 1/8 it is half the stable limit on a ring of 8 (0.2)."""
        return 0.8 * self.share if self.share < 1.0 else 1.0

    def _blocks(self, layout: Layout) -> EvenBlocks:
        return EvenBlocks.at_least(math.ceil(32 / self.share), layout.numel, self.block)

    def _kept_share(self, layout: Layout) -> float:
        """Return the exact fraction of the blocks that is kept."""
        count = self._blocks(layout).count
        return kept_of(count, self.share) / count if count else 1.0
