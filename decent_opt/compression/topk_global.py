"""Global top-k sparsification: the largest elements of the whole vector, with two bytes per index."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from decent_opt.compression import wire
from decent_opt.compression.base import Compressor, Key, Layout
from decent_opt.compression.blocks import kept_of
from decent_opt.compression.registry import register
from decent_opt.compression.topk import step_size
from decent_opt.config.options import share

# The number of elements that a 2-byte index can address.
PAGE = 1 << 16
# The sample size for estimating the threshold. Vectors of up to twice this size are searched fully, which is as fast.
SAMPLE = 1 << 16
# Standard deviations by which the threshold is lowered from its estimate. One in three million is still too high.
SLACK = 5.0
# Elements compared at once on a CPU, to stay in the cache. A multiple of 8, because masks are read as 64-bit words.
SLAB = 1 << 18
ALL_SMALL = 0x0101010101010101  # 8 times True


@register
@dataclass(frozen=True)
class TopKGlobal(Compressor):
    """Q(x) keeps the k = max(1, round(share * d)) of all d elements with the largest magnitude.

    Ties are broken arbitrarily. Q is contractive: the kept elements are at least as large as the average, so delta = k
    / d. If the vector's tensors differ in scale, it keeps more of ||x||^2 than `topk`, but nothing of the tensors with
    small values.

    Wire format: the values in the dtype of x by ascending index, the low 16 bits of their indices, and a 4-byte count
    for each page of 65536 elements. That is share * (bits of x + 16) bits per element, plus 32 per page.
    """

    name: ClassVar[str] = "topk-global"
    options = (share("share", 0.01),)

    share: float = 0.01

    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        return wire.length(*self._sections(layout, dtype))

    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        values, lows, counts = wire.cut(out, *self._sections(layout, x.dtype))
        places = _largest(x, self._kept(layout), key)
        torch.index_select(x, 0, places, out=values)
        # Low bits from 2^15 up wrap to negative int16 values, and the decoder's mask restores them.
        lows.copy_(places)
        pages = torch.arange(0, (len(counts) + 1) * PAGE, PAGE, device=x.device)
        counts.copy_(torch.searchsorted(places, pages).diff())

    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        values, lows, counts = wire.cut(message, *self._sections(layout, acc.dtype))
        pages = torch.arange(0, len(counts) * PAGE, PAGE, device=acc.device)
        places = pages.repeat_interleave(counts, output_size=len(lows)).add_(lows.long().bitwise_and_(PAGE - 1))
        acc.index_add_(0, places, values, alpha=weight)

    def delta(self, layout: Layout) -> float:
        return self._kept(layout) / layout.numel if layout.numel else 1.0

    @property
    def gamma(self) -> float:
        """The rule of `topk`. It was measured only for that compressor."""
        return step_size(self.share)

    def _kept(self, layout: Layout) -> int:
        return kept_of(layout.numel, self.share)

    def _sections(self, layout: Layout, dtype: torch.dtype) -> tuple[tuple[int, torch.dtype], ...]:
        kept = self._kept(layout)
        return (kept, dtype), (kept, torch.int16), (-(-layout.numel // PAGE), torch.int32)


def _largest(x: Tensor, k: int, key: Key) -> Tensor:
    """Return the indices of the k elements of largest magnitude, in ascending order."""
    if x.device.type != "cpu":
        return torch.topk(x.abs(), k, sorted=False).indices.sort().values
    candidates = _candidates(x, k, key)
    magnitudes = x.abs() if candidates is None else x[candidates].abs_()
    chosen = torch.zeros(len(magnitudes), dtype=torch.bool)
    chosen[torch.topk(magnitudes, k, sorted=False).indices] = True
    places = chosen.nonzero().view(-1)  # ascending without a sort, which would cost more than the selection
    return places if candidates is None else candidates[places]


def _candidates(x: Tensor, k: int, key: Key) -> Tensor | None:
    """Return ascending indices that include the k largest elements and few others, or None to search them all."""
    numel = len(x)
    expected = SAMPLE * k / max(1, numel)  # of the k largest in the sample
    rank = round(expected + SLACK * (expected + 1) ** 0.5)
    if numel <= 2 * SAMPLE or not 0 < rank < SAMPLE:
        return None
    # Sample at random: a fixed stride that shares a factor with a matrix's row length would see only a few columns.
    sample = x[torch.randint(numel, (SAMPLE,), generator=key.generator())].abs_()
    threshold = float(torch.topk(sample, rank).values[-1])
    found = _at_least(x, threshold) if threshold > 0 else []  # at zero everything is a candidate
    return torch.cat(found) if sum(map(len, found)) >= k else None


def _at_least(x: Tensor, threshold: float) -> list[Tensor]:
    """Return, per slab, the ascending indices of |x_i| >= threshold and of NaN, which `torch.topk` ranks highest."""
    magnitude, small = torch.empty(SLAB, dtype=x.dtype), torch.ones(SLAB, dtype=torch.bool)
    found = []
    for begin in range(0, len(x), SLAB):
        part = x[begin : begin + SLAB]
        small[len(part) :] = True
        torch.lt(torch.abs(part, out=magnitude[: len(part)]), threshold, out=small[: len(part)])
        # Few groups of 8 elements contain a candidate, and `nonzero` scans 64-bit words as fast as single bytes.
        words = small.view(torch.int64).ne(ALL_SMALL).nonzero().view(-1)
        word, within = small.view(-1, 8)[words].logical_not_().nonzero().unbind(1)
        found.append(words[word].mul_(8).add_(within).add_(begin))
    return found
