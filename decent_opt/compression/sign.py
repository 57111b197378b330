"""Scaled sign: one bit per element, and one scale per chunk.

Signs are packed as bit planes, the layout that plain vector instructions can write and read: a segment of 8 K
elements becomes K bytes, and bit b of byte k is the sign of element b K + k.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import pi
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from decent_opt.compression import chunks
from decent_opt.compression.base import Key, Layout
from decent_opt.compression.chunks import Stretch
from decent_opt.compression.fused import Fused
from decent_opt.compression.registry import register
from decent_opt.config.options import below, whole
from decent_opt.native import gpu

BITS = 8  # of a byte
_VALUES = tuple(2**b for b in range(BITS))
_SHIFTS = tuple(31 - b for b in range(BITS))
"""Shifts that move bit b to the sign bit of a float32. The lowest exponent bit stays 0, so the value is finite."""


@register
@dataclass(frozen=True)
class Sign(Fused):
    """Q(x) = gain mean|x| sign(x) in each chunk (signSGD with a scale; Bernstein 2018, Karimireddy 2019).

    Contractive: in a chunk of c elements ||Q(x) - x||^2 = ||x||^2 - gain (2 - gain) ||x||_1^2 / c, and
    ||x||_1 >= ||x||, so with gain 1 delta = 1 / c in the worst case; for Gaussian elements it is 2 / pi. Chunks of
    zeros come back as zeros.

    A gain above 1 increases the error of a single message but helps over a sequence of them. With error feedback, an
    element moves by one scale per round, and elements that keep moving in one direction must not fall behind.

    Wire format: one scale per chunk in float32 (float64 for float64), then the bytes of all segments. That is 1 bit per
    element plus 32 bits per chunk.
    """

    name: ClassVar[str] = "sign"
    by_run: ClassVar[bool] = True
    bits_per_element: ClassVar[int] = 1
    options = (whole("chunk", 1, default=4096), below("gain", 2.0, default=1.0))

    chunk: int = 4096
    gain: float = 1.0

    def __repr__(self) -> str:
        # Saved states are compared by this text, and those that predate `gain` do not contain it.
        gain = "" if self.gain == 1 else f", gain={self.gain}"
        return f"Sign(chunk={self.chunk}{gain})"

    def encode_in_torch(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        scales, signs = self.cut(out, layout, x.dtype)
        parts = chunks.pieces(layout, self.chunk, x.device.type)
        negative = torch.empty(_most(parts), dtype=torch.bool, device=x.device)
        magnitudes = torch.empty(_most(parts), dtype=scales.dtype, device=x.device)
        bit = gpu.table(_VALUES, torch.uint8, x.device).view(BITS, 1)
        begin = 0
        for part in parts:
            piece, k = x[part.elements], _bytes(part)
            end = begin + part.segments * k
            planes = negative[: (end - begin) * BITS].view(part.segments, BITS * k)
            _signbit(piece.view(part.segments, part.size), planes[:, : part.size])
            planes[:, part.size :].zero_()
            bits = planes.view(torch.uint8).view(part.segments, BITS, k).mul_(bit)
            # The planes' bits are disjoint, so their sum is their "or", and sums are fast.
            torch.sum(bits, 1, dtype=torch.uint8, out=signs[begin:end].view(part.segments, k))
            magnitude = magnitudes[: len(piece)]
            if x.dtype == scales.dtype:
                torch.abs(piece, out=magnitude)
            else:
                magnitude.copy_(piece).abs_()
            torch.mean(magnitude.view(-1, part.width), 1, out=scales[part.chunks])
            if self.gain != 1:
                scales[part.chunks].mul_(self.gain)
            begin = end

    def decode_add_in_torch_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float) -> None:
        scales, signs = self.cut(message, layout, acc.dtype)
        parts = chunks.pieces(layout, self.chunk, acc.device.type)
        buffer = torch.empty(_most(parts), dtype=torch.int32, device=acc.device)
        shift = gpu.table(_SHIFTS, torch.int32, acc.device).view(BITS, 1)
        begin = 0
        for part in parts:
            piece, k = acc[part.elements], _bytes(part)
            end = begin + part.segments * k
            planes = buffer[: (end - begin) * BITS].view(part.segments, BITS, k)
            torch.bitwise_left_shift(signs[begin:end].view(part.segments, 1, k), shift, out=planes)
            signed = planes.view(torch.float32).view(part.segments, BITS * k)[:, : part.size]
            signed = signed.reshape(-1, part.width).to(scales.dtype)
            total = piece.to(scales.dtype).view(-1, part.width)  # no copy if the dtypes match
            total.add_(torch.copysign(scales[part.chunks, None], signed, out=signed), alpha=weight)
            if acc.dtype != scales.dtype:
                piece.copy_(total.view(-1))
            begin = end

    def delta(self, layout: Layout) -> float:
        return self.gain * (2 - self.gain) / chunks.longest(layout, self.chunk)

    def typical_delta(self, layout: Layout) -> float:
        return self.gain * (2 - self.gain) * 2 / pi

    @property
    def gamma(self) -> float:
        return 0.4


def _signbit(x: Tensor, out: Tensor) -> None:
    if x.device.type == "cpu" and x.dtype in (torch.float32, torch.float64):
        np.signbit(x.detach().numpy(), out=out.numpy())  # torch's takes more than twice as long
    else:
        torch.signbit(x, out=out)


def _bytes(stretch: Stretch) -> int:
    """Return K, the size of one segment in bytes."""
    return -(-stretch.size // BITS)


def _most(parts: tuple[Stretch, ...]) -> int:
    """Return the number of elements in the longest piece, including padding."""
    return max((part.segments * _bytes(part) * BITS for part in parts), default=0)
