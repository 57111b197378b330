"""Unbiased stochastic quantization to 8, 4 or 2 bits, with one scale per chunk."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from decent_opt.compression import chunks
from decent_opt.compression.base import Key, Layout
from decent_opt.compression.fused import Fused
from decent_opt.compression.registry import register
from decent_opt.config.options import whole

NOISE = 1 << 17
# The largest value is mapped this many machine epsilons below the top level, so that the noise u and rounding errors
# never push it past that level. Q(x) is thus unbiased up to a factor of 1 - 2^-21 in float32, which is comparable to
# its rounding error.
ROOM = 4


class _Quantizer(Fused):
    """Q(x) = (m / s) floor(s x / m + u), m = max|x| of the chunk, s = 2^(bits - 1) - 1, u uniform in [0, 1).

    Unbiased (QSGD, Alistarh 2017, with the largest magnitude in place of the norm). The step is m / s, and a rounding
    with fraction f has the variance f (1 - f) (m / s)^2, at most a quarter step^2 and at most |x_i| m / s. With
    m <= ||x|| and sum |x_i| <= sqrt(c) ||x||: omega = min(c / (4 s^2), sqrt(c) / s) for chunks of c elements.

    Each message draws 131072 numbers u and reuses them, so the roundings of elements that far apart are not
    independent. Each element is still unbiased.

    Wire format: one scale m per chunk in float32 (float64 for float64), then the packed levels. Byte j of a segment of
    M bytes holds the elements j, M + j, ..., starting at its lowest bits.
    """

    def encode_in_torch(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        scales, packed = self.cut(out, layout, x.dtype)
        noise = self.noise(layout, key, scales.dtype, x.device)
        levels, limits = self.levels, torch.finfo(scales.dtype)
        # Levels are sent as nonnegative integers, so a cast rounds them down.
        noise.add_(levels)
        parts = chunks.pieces(layout, self.chunk, x.device.type)
        room = max((part.segments * part.size for part in parts), default=0)
        shifted = torch.empty(room, dtype=noise.dtype, device=x.device)
        whole = torch.empty_like(shifted, dtype=torch.int32)
        begin = 0
        for part in parts:
            values = x[part.elements].to(scales.dtype).view(part.segments, part.rows, part.width)
            scale = scales[part.chunks].view(part.segments, part.rows)
            torch.maximum(values.amax(2), -values.amin(2), out=scale)  # ten times as fast as `aminmax` along a dim
            # A scale whose reciprocal would overflow is treated as zero.
            factor = torch.where(scale > levels / limits.max, levels * (1 - ROOM * limits.eps) / scale, 0.0)
            u = noise[: part.size].view(part.rows, part.width)
            size = values.numel()
            torch.addcmul(u, values, factor[:, :, None], out=shifted[:size].view_as(values))
            end = begin + part.segments * self._bytes(part.size)
            # Cast via int32, because casting floats directly to bytes is slow.
            q = whole[:size].copy_(shifted[:size])
            self._pack(q.view(part.segments, -1), packed[begin:end].view(part.segments, -1))
            begin = end

    def noise(self, layout: Layout, key: Key, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return the noise u. Every segment reads it from the start."""
        longest = max(NOISE, chunks.longest(layout, self.chunk))
        return key.uniform(min(longest, max(1, layout.numel)), dtype, device)

    def decode_add_in_torch_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float) -> None:
        scales, packed = self.cut(message, layout, acc.dtype)
        parts = chunks.pieces(layout, self.chunk, acc.device.type)
        # Reuse one buffer to avoid the page faults of new allocations.
        room = max((part.segments * part.size for part in parts), default=0)
        buffer = torch.empty(room, dtype=scales.dtype, device=acc.device)
        begin = 0
        for part in parts:
            end = begin + part.segments * self._bytes(part.size)
            levels = self._unpack(packed[begin:end].view(part.segments, -1))[:, : part.size]
            q = buffer[: levels.numel()].view_as(levels).copy_(levels).sub_(float(self.levels)).view(-1, part.width)
            step = scales[part.chunks, None] * (weight / self.levels)
            total = acc[part.elements].view(-1, part.width)
            if acc.dtype == scales.dtype:
                total.addcmul_(q, step)
            else:
                total.add_(q * step)
            begin = end

    def omega(self, layout: Layout) -> float:
        c = chunks.longest(layout, self.chunk)
        return float(min(c / (4 * self.levels**2), c**0.5 / self.levels))

    @property
    def gamma(self) -> float:
        """1, or 0.3 with 2 bits. These are fastest for gossip on a ring of 8, and all values up to 1 are stable."""
        return 1.0 if self.bits_per_element > 2 else 0.3

    @property
    def levels(self) -> int:  # type: ignore[override]
        """The number of levels s on each side of zero."""
        return int(2 ** (self.bits_per_element - 1) - 1)

    @property
    def slope(self) -> float:  # type: ignore[override]
        return self.levels * (1 - ROOM * torch.finfo(torch.float32).eps)

    def _pack(self, q: Tensor, out: Tensor) -> None:
        """Pack int32 levels of shape (segments, elements) into bytes of shape (segments, bytes)."""
        length = out.shape[1]
        out.copy_(q[:, :length])
        for place in range(1, 8 // self.bits_per_element):
            plane = q[:, place * length : (place + 1) * length].to(torch.uint8)
            out[:, : plane.shape[1]].bitwise_or_(plane << (place * self.bits_per_element))

    def _unpack(self, packed: Tensor) -> Tensor:
        """Unpack bytes of shape (segments, bytes) into uint8 levels of shape (segments, elements + padding)."""
        per_byte, mask = 8 // self.bits_per_element, 2**self.bits_per_element - 1
        planes = [(packed >> (place * self.bits_per_element)) & mask for place in range(per_byte)]
        return torch.cat(planes, 1) if per_byte > 1 else packed


@register
@dataclass(frozen=True)
class Int8(_Quantizer):
    """Stochastic quantization to 8 bits, with s = 127."""

    name: ClassVar[str] = "int8"
    options = (whole("chunk", 1, default=1024),)
    bits_per_element: ClassVar[int] = 8
    chunk: int = 1024


@register
@dataclass(frozen=True)
class Int4(_Quantizer):
    """Stochastic quantization to 4 bits, with s = 7."""

    name: ClassVar[str] = "int4"
    options = (whole("chunk", 1, default=128),)
    bits_per_element: ClassVar[int] = 4
    chunk: int = 128


@register
@dataclass(frozen=True)
class Int2(_Quantizer):
    """Stochastic quantization to 2 bits, with s = 1: each element becomes -m, 0 or m."""

    name: ClassVar[str] = "int2"
    options = (whole("chunk", 1, default=64),)
    bits_per_element: ClassVar[int] = 2
    chunk: int = 64
