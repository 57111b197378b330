"""Compressors that have kernels for a GPU: a launch or two for a vector, whatever it is made of.

The same steps in torch are the reference. The first time that a process asks for the kernels of a compressor, both are
tried on a small vector (`native.gpu.usable`).
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from typing import ClassVar

import torch
from torch import Tensor

from decent_opt.compression import wire
from decent_opt.compression.base import PHILOX, Compressor, Key, Layout
from decent_opt.compression.chunks import count, stretches
from decent_opt.native import gpu

SPAN = 1024  # as in the kernels


class Fused(Compressor):
    """Each chunk of a vector has a scale, and each element a code of 1 to 8 bits. Messages are scales, then codes."""

    bits_per_element: ClassVar[int]
    chunk: int

    levels: int = 0
    """Codes are whole numbers from 0 to 2 `levels`; 0: signs."""

    gain: float = 1.0
    """What the scale of a chunk is multiplied with."""

    slope: float = 0.0
    """What the elements of a chunk are multiplied with, over its scale, before they are rounded down."""

    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        kernels = self.kernels(layout, x.dtype, x.device)
        if kernels is None:
            self.encode_in_torch(x, layout, out, key)
            return
        scales, codes = self.cut(out, layout, x.dtype)
        kernels.measure([x], scales)
        kernels.encode([x], scales, codes, key)

    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        kernels = self.kernels(layout, acc.dtype, acc.device)
        if kernels is None:
            self.decode_add_in_torch_(acc, layout, message, weight)
        else:
            kernels.add([acc], [message], [weight])

    @abstractmethod
    def encode_in_torch(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        """`encode`, the reference."""

    @abstractmethod
    def decode_add_in_torch_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float) -> None:
        """`decode_add_`, the reference."""

    def noise(self, layout: Layout, key: Key, dtype: torch.dtype, device: torch.device) -> Tensor | None:
        """What is added to the elements of any segment, from its first on, before they are rounded down."""
        return None

    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        return wire.length(*self._sections(layout, dtype))

    def cut(self, message: Tensor, layout: Layout, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """The scales and the codes in a message."""
        scales, codes = wire.cut(message, *self._sections(layout, dtype))
        return scales, codes

    def kernels(self, layout: Layout, dtype: torch.dtype, device: torch.device) -> Kernels | None:
        """None where torch has to do it."""
        if dtype != torch.float32 or not layout.numel or not gpu.usable(device, type(self)._alike):
            return None
        return _kernels(self, layout, device)

    def _sections(self, layout: Layout, dtype: torch.dtype) -> tuple[tuple[int, torch.dtype], ...]:
        scales, packed = _lengths(self, layout)
        return (scales, torch.promote_types(dtype, torch.float32)), (packed, torch.uint8)

    def _bytes(self, elements: int) -> int:
        """Bytes of the codes of one segment."""
        return -(-elements * self.bits_per_element // 8)

    @classmethod
    def _alike(cls, device: torch.device) -> bool:
        """Do kernels and torch do the same with a small vector, but for rounding? A round with one neighbour."""
        compressor, lengths, layout, key = cls(), (3, 4500, 700, 17), Layout(((5220, 1),)), Key(draws=PHILOX)
        x, copy, pull = gpu.random(3, layout.numel, device)
        ours, kernels = [tensor.clone() for tensor in (x, copy, pull)], Kernels(compressor, layout, device)
        pieces = [tensor.split(lengths) for tensor in ours]
        message = torch.zeros(compressor.nbytes(layout, x.dtype), dtype=torch.uint8, device=device)
        reference = torch.zeros_like(message)
        scales, codes = compressor.cut(message, layout, x.dtype)
        kernels.measure(pieces[0], scales, pieces[1], pieces[2], 0.5)
        kernels.encode(pieces[0], scales, codes, key, pieces[1], 0.75)
        kernels.add(pieces[2], [message, message], [-0.5, 0.75])
        x.add_(pull, alpha=0.5)
        compressor.encode_in_torch(x - copy, layout, reference, key)
        compressor.decode_add_in_torch_(copy, layout, reference, 0.75)
        compressor.decode_add_in_torch_(pull, layout, reference, 0.25)
        near = [a.isclose(b, rtol=1e-4, atol=1e-5) for a, b in zip(ours, (x, copy, pull), strict=True)]
        return bool(torch.cat(near).float().mean() > 0.999)  # next to a level rounding decides


class Kernels:
    """Triton's kernels for vectors of one layout, float32, each in pieces. The host does not wait for them.

    Args:
        compressor: Q.
        layout: of a whole vector.
        device: where it lies.
    """

    def __init__(self, compressor: Fused, layout: Layout, device: torch.device) -> None:
        from decent_opt.native import triton_kernels  # Triton need not be there

        self._kernels, self._compressor, self._layout, self._device = triton_kernels, compressor, layout, device
        self._levels, self._planes = compressor.levels, 8 // compressor.bits_per_element
        self._chunks = count(layout, compressor.chunk)
        self._segments, rows, room = _segments(layout, compressor.chunk, self._planes, device)
        # How many programs there are: for each chunk of each segment, and for so many bytes of each.
        self._per_chunk, self._per_byte = (rows, len(self._segments)), (-(-room // gpu.BLOCK), len(self._segments))

    def measure(
        self, x: Sequence[Tensor], scales: Tensor, copies: Sequence[Tensor] | None = None,
        pulls: Sequence[Tensor] | None = None, gamma: float = 0.0,
    ) -> Tensor:  # fmt: skip
        """x <- x + gamma pull; fill the scales of x - copy; return ||x - copy||^2 and ||x||^2, (2,)."""
        norms = torch.empty(self._chunks, 2, dtype=torch.float32, device=self._device)
        vectors = _addresses(x), _addresses(copies), _addresses(pulls if gamma else None)
        with gpu.on(self._device):
            self._kernels.measure[self._per_chunk](
                *self._where(x), *vectors, gamma, scales, norms, LEVELS=self._levels, BLOCK=gpu.BLOCK
            )
        if self._compressor.gain != 1:
            scales.mul_(self._compressor.gain)
        return norms.sum(0)

    def encode(
        self, x: Sequence[Tensor], scales: Tensor, codes: Tensor, key: Key, copies: Sequence[Tensor] | None = None,
        weight: float = 0.0,
    ) -> None:  # fmt: skip
        """Fill the codes of q = Q(x - copy); copy <- copy + weight q."""
        compressor, unit = self._compressor, weight / max(1, self._levels)
        noise = compressor.noise(self._layout, key, torch.float32, self._device)
        with gpu.on(self._device):
            self._kernels.encode[self._per_byte](
                *self._where(x), _addresses(x), _addresses(copies), noise, compressor.slope, unit, scales, codes,
                LEVELS=self._levels, PLANES=self._planes, BLOCK=gpu.BLOCK,
            )  # fmt: skip

    def add(self, total: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """total <- total + sum_j weight_j q_j; return ||total||."""
        bodies = gpu.table(tuple(message.data_ptr() for message in messages), torch.int64, self._device)
        units = gpu.table(tuple(weight / max(1, self._levels) for weight in weights), torch.float32, self._device)
        squares = torch.empty(self._per_byte, dtype=torch.float32, device=self._device)
        with gpu.on(self._device):
            self._kernels.add[self._per_byte](
                *self._where(total), _addresses(total), bodies, units, len(messages), self._chunks, squares,
                LEVELS=self._levels, PLANES=self._planes, BLOCK=gpu.BLOCK,
            )  # fmt: skip
        return squares.sum().sqrt()

    def _where(self, pieces: Sequence[Tensor]) -> tuple[Tensor, Tensor, int]:
        return self._segments, _cuts(tuple(map(len, pieces)), self._device), len(pieces)


@lru_cache(maxsize=4096)
def _kernels(compressor: Fused, layout: Layout, device: torch.device) -> Kernels:
    return Kernels(compressor, layout, device)


@lru_cache(maxsize=4096)
def _segments(layout: Layout, chunk: int, planes: int, device: torch.device) -> tuple[Tensor, int, int]:
    """Five numbers for each segment, as the kernels have them; the most chunks and the most bytes of a segment."""
    rows, chunks, room, byte = list[tuple[int, ...]](), 0, 0, 0
    for stretch in stretches(layout, chunk):
        length = -(-stretch.size // planes)
        chunks, room = max(chunks, stretch.rows), max(room, length)
        for i in range(stretch.segments):
            start, first = stretch.start + i * stretch.size, stretch.chunk + i * stretch.rows
            rows.append((start, stretch.size, stretch.width, first, byte))
            byte += length
    return torch.tensor(rows).to(device, non_blocking=True), chunks, room


@lru_cache(maxsize=4096)
def _cuts(lengths: tuple[int, ...], device: torch.device) -> Tensor:
    """Where each piece ends; then the pieces that hold the elements 0, SPAN, 2 SPAN ... and the last one."""
    ends = torch.tensor(lengths).cumsum(0)
    at = torch.arange(0, int(ends[-1]) + SPAN, SPAN).clamp_(max=int(ends[-1]) - 1)
    return torch.cat([ends, torch.searchsorted(ends, at, right=True)]).to(device, non_blocking=True)


def _addresses(pieces: Sequence[Tensor] | None) -> Tensor | None:
    """For each piece the address that element 0 of the vector would have if all lay as it does."""
    if pieces is None:
        return None
    begins = accumulate(map(len, pieces), initial=0)
    found = tuple(piece.data_ptr() - 4 * begin for piece, begin in zip(pieces, begins, strict=False))
    return gpu.table(found, torch.int64, pieces[0].device)


@lru_cache(maxsize=4096)
def _lengths(compressor: Fused, layout: Layout) -> tuple[int, int]:
    """The number of scales, and the bytes of the codes. A round asks a dozen times for each bucket."""
    packed = sum(s.segments * compressor._bytes(s.size) for s in stretches(layout, compressor.chunk))
    return count(layout, compressor.chunk), packed
