"""Random-k sparsification. The sender and the receivers sample elements with the same key, so no indices are sent.

Unlike `random-blocks`, it sends scattered elements instead of contiguous blocks. This is slower, but it samples a
tensor evenly even if adjacent elements are correlated.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from decent_opt.compression.base import MT19937, Compressor, Key, Layout
from decent_opt.compression.blocks import kept_of
from decent_opt.compression.registry import register
from decent_opt.config.options import choice, share
from decent_opt.native import cpu

# Strata processed per call, few enough to stay in the cache. Allocating memory for all of them would be slower.
SLAB = 1 << 14


@register
@dataclass(frozen=True)
class RandK(Compressor):
    """Q(x) keeps k = max(1, round(share * d)) of the d elements, one from each of k strata.

    Stratum i is [floor(i d / k), floor((i + 1) d / k)) after a uniformly random cyclic shift of the vector. It has l_i
    elements and selects each with probability 1 / l_i. It covers a given element in l_i of the d shifts, so that
    element is kept with probability sum_i (l_i / d) (1 / l_i) = k / d for any lengths. Without the shift, elements of
    longer strata would be kept less often.

    Contractive, delta = k / d. With unbiased=yes the values are scaled by d / k: then E Q(x) = x, omega = d / k - 1.
    Both are equalities, for all vectors.

    Wire format: only the chosen elements, in the dtype of x and in the order of the strata.
    The message is `share` times the size of x.
    """

    name: ClassVar[str] = "randk"
    options = (share("share", 0.125), choice("unbiased", ["no", "yes"]))

    share: float = 0.125
    unbiased: str = "no"

    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        return self._kept(layout) * dtype.itemsize

    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        if layout.numel:
            torch.index_select(x, 0, self._chosen(layout, key, x.device), out=out.view(x.dtype))

    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        if layout.numel:
            weight = weight * layout.numel / self._kept(layout) if self.unbiased == "yes" else weight
            acc.index_add_(0, self._chosen(layout, key, acc.device), message.view(acc.dtype), alpha=weight)

    def delta(self, layout: Layout) -> float | None:
        return None if self.unbiased == "yes" else self._share(layout)

    def omega(self, layout: Layout) -> float | None:
        return 1.0 / self._share(layout) - 1.0 if self.unbiased == "yes" else None

    def unbiased_form(self) -> Compressor:
        return replace(self, unbiased="yes")

    @property
    def gamma(self) -> float:
        """The rule of `random-blocks`, which has the same delta and size. It was measured only for that compressor."""
        return 0.8 * self.share if self.share < 1.0 else 1.0

    def _share(self, layout: Layout) -> float:
        """Return the exact fraction of the elements that is kept."""
        return self._kept(layout) / layout.numel if layout.numel else 1.0

    def _kept(self, layout: Layout) -> int:
        return kept_of(layout.numel, self.share)

    def _chosen(self, layout: Layout, key: Key, device: torch.device) -> Tensor:
        """Return the indices of the chosen elements, in the order of the strata, without a device synchronization."""
        numel, k, generator = layout.numel, self._kept(layout), key.generator()
        # 62 bits, so that the remainder is practically uniform.
        turn = int(torch.randint(1 << 62, (), generator=generator)) % numel
        if key.draws == MT19937:
            uniform = torch.rand(k, generator=generator).to(device, non_blocking=True)
        else:
            uniform = key.uniform(k, device=device)
        if device.type == "cpu" and cpu.available():
            return cpu.choose(numel, turn, uniform)
        length, rest = divmod(numel, k)
        places, step = torch.empty(k, dtype=torch.int64, device=device), SLAB if device.type == "cpu" else k
        for first in range(0, k, step):
            part = places[first : first + step]
            numbers = torch.arange(first, first + len(part) + 1, device=device)
            begins = numbers * length
            if rest:  # i d / k in two terms, so that no product overflows; integer division is slow
                begins += (numbers * rest).div_(k, rounding_mode="floor")
            # In float64 the product stays below the length, however long the stratum is.
            within = uniform[first : first + len(part)].double().mul_(begins.diff()).long()
            torch.add(begins[:-1], within, out=part).add_(turn)
            part.sub_(part.ge(numel) * numel)  # wrap around
        return places
