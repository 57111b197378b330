"""The codec of the quantized all-reduce in torch. It defines the format, and the C and Triton kernels follow it.

A tile G is encoded in four steps:

    1. r, c = row and column scales, such that G / (r c) has an RMS near 1 in every row and column
    2. z = Hadamard(random signs * G / (r c)), in blocks of 256 consecutive elements, zero-padded at the end
    3. k = the Lloyd-Max level nearest to z / rms(z)
    4. S = |z|^2 / <z, k>, one per block

The receiver computes (random signs * inverse Hadamard(S k)) c r. Steps 2 to 4 are EDEN (arXiv 2108.08842), whose scale
S makes the estimate unbiased. Step 1 keeps the error of outlier features out of the other columns, and keeps zero rows
and columns exactly zero. Rows below 1e-30 count as zero. An inf or NaN turns its whole tile into NaN.

A quantized tile's bytes, little-endian and zero-padded to a multiple of 16:

    codes           `bits` bits per element, lowest bits first; the highest bit of a code is its sign
    seed            uint32, of the random signs
    block scales    bfloat16, S / 256
    column scales   bfloat16
    row scales      bfloat16; absent if the tile has 256 columns, where a block is a row and its scale includes r

An unquantized tile holds its values in float32, or in float64 for a float64 buffer.

Decoding is bit-exact across implementations: the levels are small integers, so their Hadamard transform is exact in
float32 in any order, and the remaining operations are rounded one by one, in the order of `decode`. Encoders may round
differently from each other.
"""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import Tensor
from torch.nn.functional import pad

BLOCK = 256
UNIT = 46.5
LEVELS = {2: (21, 70), 3: (11, 35, 62, 100), 4: (6, 18, 31, 44, 58, 75, 96, 127)}
"""The positive Lloyd-Max levels of a normal distribution whose standard deviation is `UNIT`, by number of bits."""

TINY = 2.0**-100
"""Scales below this are zero. Products and reciprocals of the others stay normal float32 numbers."""

_WORD = 0xFFFFFFFF
_GOLDEN = 0x9E3779B9


def encoded_bytes(rows: int, columns: int, bits: int) -> int:
    """Return the size of a quantized tile without its padding."""
    return sum(_field_bytes(rows, columns, bits))


def encode(tiles: Tensor, bits: int, sender: int) -> Tensor:
    """Encode float32 tiles of shape (tiles, rows, columns) into uint8 of shape (tiles, `encoded_bytes`).

    The random signs are derived from the data and from `sender`. They change from step to step without a counter, so a
    plain checkpoint resumes bit-exactly, and they differ between senders, so the errors of equal gradients average out.
    """
    count, _, columns = tiles.shape
    row_max = tiles.abs().amax(2, keepdim=True)
    seeds = _seeds(row_max.view(count, -1), sender)

    # 1. Dividing by the maximum first keeps the squares within float32's range. The second pass repairs the row
    # scales, which an outlier column dominates in the first.
    bounded = tiles * _reciprocal(row_max)
    rough_column_scales = _rms(bounded, 1)
    row_scales = _rounded(row_max * _rms(bounded * _reciprocal(rough_column_scales), 2))
    scaled = tiles * _reciprocal(row_scales)
    column_scales = _rounded(_rms(scaled, 1))
    scaled = (scaled * _reciprocal(column_scales)).view(count, -1)

    # 2.
    blocks = pad(scaled, (0, -scaled.shape[1] % BLOCK)).view(count, -1, BLOCK)
    z = _hadamard(blocks * _signs(seeds))

    # 3.
    energy = z.square().sum(2, keepdim=True)
    size = z.abs()
    normalized = size * (UNIT * _reciprocal((energy / BLOCK).sqrt()))
    index = torch.zeros_like(z, dtype=torch.int32)
    for low, high in pairwise(LEVELS[bits]):
        index += normalized > (low + high) / 2
    codes = index | (z.signbit().int() << (bits - 1))

    # 4.
    block_scales = energy * _reciprocal((size * _levels(index, bits)).sum(2, keepdim=True)) / BLOCK
    scales = (
        [block_scales * row_scales, column_scales] if columns == BLOCK else [block_scales, column_scales, row_scales]
    )
    fields = [_pack(codes, bits), seeds.int(), *(scale.bfloat16() for scale in scales)]
    return torch.cat([field.reshape(count, -1).view(torch.uint8) for field in fields], dim=1)


def decode(encoded: Tensor, rows: int, columns: int, bits: int) -> Tensor:
    """Decode uint8 of shape (tiles, `encoded_bytes`) into float32 tiles of shape (tiles, rows, columns)."""
    count = len(encoded)
    packed, seeds, block_scales, column_scales, row_scales = encoded.split(_field_bytes(rows, columns, bits), dim=1)
    codes = _unpack(packed, bits).view(count, -1, BLOCK)
    sign_bit = 1 << (bits - 1)
    levels = _levels(codes % sign_bit, bits)
    levels = torch.where(codes >= sign_bit, -levels, levels)

    blocks = _hadamard(levels) * _signs(_read(seeds, torch.int32).long() & _WORD)
    blocks = blocks * _read(block_scales, torch.bfloat16).float().view(count, -1, 1)
    tiles = blocks.view(count, -1)[:, : rows * columns].reshape(count, rows, columns)
    tiles = tiles * _read(column_scales, torch.bfloat16).float().view(count, 1, columns)
    if columns < BLOCK:
        tiles = tiles * _read(row_scales, torch.bfloat16).float().view(count, rows, 1)
    return tiles


def _field_bytes(rows: int, columns: int, bits: int) -> list[int]:
    blocks = -(-rows * columns // BLOCK)
    return [blocks * BLOCK * bits // 8, 4, 2 * blocks, 2 * columns, 0 if columns == BLOCK else 2 * rows]


def _read(field: Tensor, dtype: torch.dtype) -> Tensor:
    """Reinterpret the bytes of a field, which may be unaligned, as a flat tensor."""
    return field.flatten().clone().view(dtype)


def _rms(values: Tensor, dim: int) -> Tensor:
    return values.square().mean(dim, keepdim=True).sqrt()


def _reciprocal(scales: Tensor) -> Tensor:
    return torch.where(scales < TINY, 0, 1 / scales)


def _rounded(scales: Tensor) -> Tensor:
    """Return the scales as the receiver will read them."""
    return torch.where(scales < TINY, 0, scales).bfloat16().float()


def _levels(index: Tensor, bits: int) -> Tensor:
    # Indexing a table would need a blocking copy of the table to the device.
    levels = torch.full_like(index, LEVELS[bits][0], dtype=torch.float32)
    for position, (low, high) in enumerate(pairwise(LEVELS[bits])):
        levels.add_(index > position, alpha=high - low)
    return levels


def _hadamard(blocks: Tensor) -> Tensor:
    """Apply the unnormalized Walsh-Hadamard transform to the last dimension. Applying it twice multiplies by 256."""
    values = blocks
    for stage in range(8):
        first, second = values.view(-1, 2, 1 << stage).unbind(1)
        values = torch.stack([first + second, first - second], dim=1)
    return values.view(blocks.shape)


def _hash(words: Tensor) -> Tensor:
    """Apply Chris Wellons's integer hash lowbias32 to the low 32 bits of int64 values."""
    words = words & _WORD
    words = ((words ^ (words >> 16)) * 0x7FEB352D) & _WORD
    words = ((words ^ (words >> 15)) * 0x846CA68B) & _WORD
    return words ^ (words >> 16)


def _seeds(row_max: Tensor, sender: int) -> Tensor:
    """Return one seed per tile. Maxima need no rounding, so all implementations find the same seeds."""
    rows = torch.arange(row_max.shape[1], device=row_max.device)
    return _hash(_hash(row_max.view(torch.int32) + rows).sum(1) + sender * _GOLDEN)


def _signs(seeds: Tensor) -> Tensor:
    """Return the random signs, which all blocks of a tile share, with shape (tiles, 1, 256)."""
    positions = torch.arange(BLOCK, device=seeds.device)
    return (1 - 2 * (_hash(seeds.view(-1, 1, 1) + positions * _GOLDEN) >> 31)).float()


def _pack(codes: Tensor, bits: int) -> Tensor:
    """Pack every 8 codes into `bits` bytes."""
    positions = torch.arange(8, device=codes.device)
    words = (codes.view(-1, 8) << (positions * bits)).sum(1, keepdim=True)
    return ((words >> (positions[:bits] * 8)) & 0xFF).to(torch.uint8)


def _unpack(packed: Tensor, bits: int) -> Tensor:
    positions = torch.arange(8, device=packed.device)
    words = (packed.reshape(-1, bits) << (positions[:bits] * 8)).sum(1, keepdim=True)
    return (words >> (positions * bits)) % (1 << bits)
