"""Compressors with fused GPU kernels, which need one or two launches per vector regardless of its layout.

The torch code is the reference implementation. When a process first uses a compressor's kernels, they are compared with
it on a small vector (`native.gpu.usable`).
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
from decent_opt.compression.chunks import count, longest, stretches
from decent_opt.native import gpu

SPAN = 1024  # as in the kernels
CHUNK_BLOCK = 256  # elements that a program for one chunk processes at a time, with one warp; the default chunk length


class Fused(Compressor):
    """A compressor with one scale per chunk and 1 to 8 bits per element. A message has the scales, then the codes."""

    bits_per_element: ClassVar[int]
    chunk: int

    levels: int = 0
    """Codes are integers from 0 to 2 * `levels`. The value 0 selects sign compression."""

    gain: float = 1.0
    """The factor by which each chunk's scale is multiplied."""

    slope: float = 0.0
    """Elements are multiplied by `slope` / scale before they are rounded down."""

    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        kernels = self.kernels(layout, x.dtype, x.device)
        if kernels is None:
            self.encode_in_torch(x, layout, out, key)
            return
        scales, codes = self.cut(out, layout, x.dtype)
        if self.levels:
            kernels.measure([x], scales)
            kernels.encode([x], scales, codes, key)
        else:
            kernels.signs([x], scales, codes)

    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        kernels = self.kernels(layout, acc.dtype, acc.device)
        if kernels is None:
            self.decode_add_in_torch_(acc, layout, message, weight)
        else:
            kernels.add([acc], [message], [weight])

    @abstractmethod
    def encode_in_torch(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        """The reference implementation of `encode`."""

    @abstractmethod
    def decode_add_in_torch_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float) -> None:
        """The reference implementation of `decode_add_`."""

    def noise(self, layout: Layout, key: Key, dtype: torch.dtype, device: torch.device) -> Tensor | None:
        """Return the noise that is added before rounding down. Every segment reads it from the start."""
        return None

    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        return wire.length(*self._sections(layout, dtype))

    def cut(self, message: Tensor, layout: Layout, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """Split a message into its scales and its codes."""
        scales, codes = wire.cut(message, *self._sections(layout, dtype))
        return scales, codes

    def kernels(self, layout: Layout, dtype: torch.dtype, device: torch.device) -> Kernels | None:
        """Return the kernels for this layout, or None if the torch code must be used."""
        if dtype != torch.float32 or not layout.numel or not gpu.usable(device, type(self)._alike):
            return None
        return _kernels(self, layout, device)

    def _sections(self, layout: Layout, dtype: torch.dtype) -> tuple[tuple[int, torch.dtype], ...]:
        scales, packed = _lengths(self, layout)
        return (scales, torch.promote_types(dtype, torch.float32)), (packed, torch.uint8)

    def _bytes(self, elements: int) -> int:
        """Return the size in bytes of one segment's codes."""
        return -(-elements * self.bits_per_element // 8)

    @classmethod
    def _alike(cls, device: torch.device) -> bool:
        """Return whether the kernels encode and decode a small vector as torch does, up to rounding."""
        compressor = cls()
        layout = Layout(((5220, 1),))
        key = Key(draws=PHILOX)
        kernels = Kernels(compressor, layout, device)
        x, copy, pull = gpu.random(3, layout.numel, device)
        ours = [tensor.clone() for tensor in (x, copy, pull)]
        pieces = [tensor.split((3, 4500, 700, 17)) for tensor in ours]
        message = torch.zeros(compressor.nbytes(layout, x.dtype), dtype=torch.uint8, device=device)
        reference = torch.zeros_like(message)
        scales, codes = compressor.cut(message, layout, x.dtype)
        if compressor.levels:
            kernels.measure(pieces[0], scales, pieces[1], pieces[2], 0.5)
            kernels.encode(pieces[0], scales, codes, key, pieces[1], 0.75)
            x.add_(pull, alpha=0.5)
        else:
            kernels.signs(pieces[0], scales, codes, pieces[1])
            kernels.add(pieces[1], [message], [0.75])
        kernels.add(pieces[2], [message, message], [-0.5, 0.75])
        compressor.encode_in_torch(x - copy, layout, reference, key)
        compressor.decode_add_in_torch_(copy, layout, reference, 0.75)
        compressor.decode_add_in_torch_(pull, layout, reference, 0.25)
        near = [a.isclose(b, rtol=1e-4, atol=1e-5) for a, b in zip(ours, (x, copy, pull), strict=True)]
        return bool(torch.cat(near).float().mean() > 0.999)  # values near a level may round either way


class Kernels:
    """Launches Triton's kernels on vectors of one layout, which are lists of pieces. No method syncs with the device.

    Args:
        compressor: The compressor Q.
        layout: The layout of a whole vector.
    """

    def __init__(self, compressor: Fused, layout: Layout, device: torch.device) -> None:
        self._compressor = compressor
        self._layout = layout
        self._device = device
        self._levels = compressor.levels
        self._planes = 8 // compressor.bits_per_element
        self._chunks = count(layout, compressor.chunk)
        self._stride = -(-longest(layout, compressor.chunk) // 8)  # bytes for the signs of one chunk
        self._segments, rows, room = _segments(layout, compressor.chunk, self._planes, device)
        # The grids: a program for each chunk of each segment, or for each block of its bytes.
        self._per_chunk = rows, len(self._segments)
        self._per_byte = -(-room // gpu.BLOCK), len(self._segments)

    def signs(
        self, x: Sequence[Tensor], scales: Tensor, codes: Tensor, copies: Sequence[Tensor] = (),
        remainders: Sequence[Tensor] = (),
    ) -> Tensor:  # fmt: skip
        """Encode the signs of x + remainder - copy, in one pass. Only here may x have a 16-bit dtype.

        Returns:
            ||x - copy||^2 and ||x||^2 of each chunk, with shape (chunks, 2).
        """
        norms = scales.new_empty(self._chunks, 2)
        bits = codes.new_empty(self._chunks, self._stride)
        pieces = gpu.piece_table([x, remainders, copies])
        gain = float(self._compressor.gain)
        self._for_chunks("signs", *self._where(x), pieces, gain, scales, bits, self._stride, norms)
        self._for_bytes("pack", bits, self._stride, codes)
        return norms

    def measure(
        self, x: Sequence[Tensor], scales: Tensor, copies: Sequence[Tensor] = (), pulls: Sequence[Tensor] = (),
        gamma: float = 0.0,
    ) -> Tensor:  # fmt: skip
        """Apply x <- x + gamma pull, and write the scales of x - copy for integer codes. Return norms like `signs`."""
        norms = scales.new_empty(self._chunks, 2)
        vectors = _addresses(x), _addresses(copies or x), len(copies), _addresses(pulls if gamma else x)
        self._for_chunks("measure", *self._where(x), *vectors, float(gamma), scales, norms)
        return norms

    def encode(
        self, x: Sequence[Tensor], scales: Tensor, codes: Tensor, key: Key, copies: Sequence[Tensor] = (),
        weight: float = 0.0,
    ) -> None:  # fmt: skip
        """Write the integer codes of q = Q(x - copy), and apply copy <- copy + weight q."""
        noise = self._compressor.noise(self._layout, key, torch.float32, self._device)
        vectors = _addresses(x), _addresses(copies or x), len(copies), noise
        numbers = float(self._compressor.slope), weight / self._levels
        self._for_bytes(
            "encode", *self._where(x), *vectors, *numbers, scales, codes, LEVELS=self._levels, PLANES=self._planes
        )

    def add(self, total: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """Apply total <- total + sum_j weight_j q_j. Return partial sums of ||total||^2."""
        addresses = gpu.table(tuple(message.data_ptr() for message in messages) or (0,), torch.int64, self._device)
        units = gpu.table(tuple(w / max(1, self._levels) for w in weights) or (0,), torch.float32, self._device)
        terms = addresses, units, len(messages), self._chunks
        squares = units.new_empty(self._per_byte)
        self._for_bytes(
            "add", *self._where(total), _addresses(total), *terms, squares, LEVELS=self._levels, PLANES=self._planes
        )
        return squares

    def _for_chunks(self, name: str, *arguments: object) -> None:
        with gpu.on(self._device):
            gpu.kernel(name)[self._per_chunk](self._segments, *arguments, BLOCK=CHUNK_BLOCK, num_warps=1, **gpu.FUSED)

    def _for_bytes(self, name: str, *arguments: object, **constants: int) -> None:
        with gpu.on(self._device):
            gpu.kernel(name)[self._per_byte](self._segments, *arguments, **constants, BLOCK=gpu.BLOCK, **gpu.FUSED)

    def _where(self, pieces: Sequence[Tensor]) -> tuple[Tensor, int]:
        return _cuts(tuple(map(Tensor.numel, pieces)), self._device), len(pieces)


@lru_cache(maxsize=4096)
def _kernels(compressor: Fused, layout: Layout, device: torch.device) -> Kernels:
    return Kernels(compressor, layout, device)


@lru_cache(maxsize=4096)
def _segments(layout: Layout, chunk: int, planes: int, device: torch.device) -> tuple[Tensor, int, int]:
    """Return the kernels' table `segments`, and the most chunks and the most bytes of a segment."""
    rows, chunks, room, byte = list[tuple[int, ...]](), 0, 0, 0
    for stretch in stretches(layout, chunk):
        length = -(-stretch.size // planes)
        chunks, room = max(chunks, stretch.rows), max(room, length)
        for i in range(stretch.segments):
            start, first = stretch.start + i * stretch.size, stretch.chunk + i * stretch.rows
            rows.append((start, stretch.size, stretch.width, first, byte))
            byte += length
    return torch.tensor(rows).to(device, non_blocking=True), chunks, room


@gpu.cached_per_stream
def _cuts(lengths: tuple[int, ...], device: torch.device, /) -> Tensor:
    """Return the end of each piece, then the indices of the pieces with elements 0, SPAN, 2 SPAN, ... and the last."""
    ends = torch.tensor(lengths).cumsum(0)
    at = torch.arange(0, int(ends[-1]) + SPAN, SPAN).clamp_(max=int(ends[-1]) - 1)
    return torch.cat([ends, torch.searchsorted(ends, at, right=True)]).to(device, non_blocking=True)


def _addresses(pieces: Sequence[Tensor]) -> Tensor:
    """Return each piece's base address: its own address minus its byte offset in the vector."""
    begins = accumulate(map(Tensor.numel, pieces), initial=0)
    found = tuple(piece.data_ptr() - 4 * begin for piece, begin in zip(pieces, begins, strict=False))
    return gpu.table(found, torch.int64, pieces[0].device)


@lru_cache(maxsize=4096)
def _lengths(compressor: Fused, layout: Layout) -> tuple[int, int]:
    """Return the number of scales and the bytes of the codes. A round calls this a dozen times per bucket."""
    packed = sum(s.segments * compressor._bytes(s.size) for s in stretches(layout, compressor.chunk))
    return count(layout, compressor.chunk), packed
