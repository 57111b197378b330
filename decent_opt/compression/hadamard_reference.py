"""The codec of the quantized all-reduce in torch. It defines the format, and the C and Triton kernels follow it.

A tile G is encoded in five steps:

    1. r, c = row and column scales, such that the nonzeros of G / (r c) have an RMS near 1 in every row and column
    2. z = Hadamard(random signs * G / (r c)), in blocks of 256 consecutive elements, zero-padded at the end
    3. k = the Lloyd-Max level nearest to z / rms(z)
    4. S = |z|^2 / <z, k>, one per block
    5. each block records the positions of its zeros

The receiver computes (random signs * inverse Hadamard(S k)) c r, and restores the zeros. Steps 2 to 4 are EDEN (arXiv
2108.08842), whose scale S makes the estimate unbiased. Step 1 keeps the error of outlier features out of the other
columns. Rows below 1e-30 count as zero.

Every zero is decoded as zero, or Adam would amplify the noise in a masked gradient to full steps. Zero rows and columns
have a scale of zero. For its other zeros, a block takes a *record* of 1, 2, 8 or 32 bytes from the lowest bits of its
first codes, whose remaining bits select a level of the next coarser quantizer. A record of up to 8 bytes lists the
positions in ascending order and repeats the last; one of 32 bytes is a mask. Short records keep the accidental zeros in
sums of bfloat16 values cheap.

An inf or NaN is encoded as a zero, so it does not affect its neighbors. Its block's record then names the non-finite
elements instead of the zeros, which get noise like any other value. The receiver restores them as inf or -inf if all of
the block's are the same, and otherwise as NaN.

EDEN needs a z that is about normal, which a few nonzeros do not give. Before step 2, the encoder therefore fills the
zeros of a sparse block with a ramp, which the random signs turn into noise, and which the receiver discards. A
constant would confine z to a coarse lattice.

A quantized tile's bytes, little-endian and zero-padded to a multiple of 16:

    codes           `bits` bits per element, lowest bits first; the highest bit of a code is its sign
    seed            uint32, of the random signs; the highest bit says whether the tile has an inf or NaN
    block scales    bfloat16, S / 256; with a record, the sign bit is set and the two lowest bits index `RECORD_BYTES`;
                    if the tile has an inf or NaN, the next two give the value of the named elements: 0, inf, -inf, NaN
    column scales   bfloat16
    row scales      bfloat16; absent if the tile has 256 columns, where a block is a row and its scale includes r

An unquantized tile holds its values in float32, or in float64 for a float64 buffer.

Decoding is bit-exact across implementations: the levels are small integers, so their Hadamard transform is exact in
float32 in any order, and the remaining operations are rounded one by one, in the order of `decode`. Encoders may round
differently from each other.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor
from torch.nn.functional import pad

BLOCK = 256
UNIT = 46.5
LEVELS = {2: (21, 70), 3: (11, 35, 62, 100), 4: (6, 18, 31, 44, 58, 75, 96, 127)}
"""The positive Lloyd-Max levels of a normal distribution whose standard deviation is `UNIT`, by number of bits."""

COARSE_LEVELS = {2: (37,), 3: LEVELS[2], 4: LEVELS[3]}
"""The levels of the codes that give one bit to a record of zeros."""

RECORD_BYTES = (1, 2, 8, 32)
"""The length of each kind of record of zeros."""

SPARSE = 64
"""A masked block with fewer nonzeros is filled to the energy of this many. Its error is then that of a dense block."""

TINY = 2.0**-100
"""Scales below this are zero. Products and reciprocals of the others stay normal float32 numbers."""

_LONGEST_LIST = RECORD_BYTES[-2]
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
    nonfinite = ~_blocks(tiles).isfinite()
    has_nonfinite = nonfinite.flatten(1).any(1).view(count, 1, 1)
    named_values = _named_values(_blocks(tiles), nonfinite)
    tiles = tiles.nan_to_num(0, 0, 0)
    row_max = tiles.abs().amax(2, keepdim=True)
    seeds = _seeds(row_max.view(count, -1), sender) | (has_nonfinite.view(-1).long() << 31)

    # 1. Dividing by the maximum first keeps the squares within float32's range. The second pass repairs the row
    # scales, which an outlier column dominates in the first.
    nonzeros = tiles != 0
    row_counts = nonzeros.sum(2, keepdim=True).clamp(min=1)
    column_counts = nonzeros.sum(1, keepdim=True).clamp(min=1)
    bounded = tiles * _reciprocal(row_max)
    rough_column_scales = _rms(bounded, 1, column_counts)
    row_scales = _rounded(row_max * _rms(bounded * _reciprocal(rough_column_scales), 2, row_counts))
    scaled = tiles * _reciprocal(row_scales)
    column_scales = _rounded(_rms(scaled, 1, column_counts))
    scaled = scaled * _reciprocal(column_scales)
    zeros = _blocks((scaled == 0) & (row_scales > 0) & (column_scales > 0))
    zeros = torch.where(named_values > 0, nonfinite, zeros)
    zero_counts = zeros.sum(2, keepdim=True)

    # 2.
    blocks = _blocks(scaled)
    has_mask = zero_counts > _LONGEST_LIST
    if _may_be_any(has_mask):
        blocks = torch.where(has_mask & (blocks == 0), _filling(blocks), blocks)
    z = _hadamard(blocks * _signs(seeds))

    # 3.
    energy = z.square().sum(2, keepdim=True)
    size = z.abs()
    normalized = size * (UNIT * _reciprocal((energy / BLOCK).sqrt()))
    index = _nearest(normalized, LEVELS[bits])
    levels = _levels(index, LEVELS[bits])

    # 5. It changes levels, so it precedes their scale.
    has_record = zero_counts > 0
    kinds = torch.stack([zero_counts > length for length in RECORD_BYTES[:-1]]).sum(0)
    if _may_be_any(has_record):
        lengths = _record_bytes(has_record, kinds)
        coarse = _nearest(normalized, COARSE_LEVELS[bits])
        in_record = _in_record(lengths)
        index = torch.where(in_record, 2 * coarse + _write_records(zeros, lengths), index)
        levels = torch.where(in_record, _levels(coarse, COARSE_LEVELS[bits]), levels)
    codes = index | (z.signbit().int() << (bits - 1))

    # 4.
    block_scales = energy * _reciprocal((size * levels).sum(2, keepdim=True)) / BLOCK
    if columns == BLOCK:
        block_scales = block_scales * row_scales
    # Only 5 or 3 bits of the mantissa remain beside a record's fields. Rounding at random keeps the estimate unbiased.
    dropped = torch.where(has_nonfinite, 0xFFFFF, 0x3FFFF)
    shortened = ((block_scales.view(torch.int32) + (seeds.view(-1, 1, 1) & dropped)) & ~dropped) >> 16
    marked = (shortened + 4 * named_values + kinds - 0x8000).short()
    scale_words = torch.where(has_record, marked, block_scales.bfloat16().view(torch.int16))

    fields = [_pack(codes, bits), seeds.int(), scale_words, column_scales.bfloat16()]
    if columns < BLOCK:
        fields.append(row_scales.bfloat16())
    return torch.cat([field.reshape(count, -1).view(torch.uint8) for field in fields], dim=1)


def decode(encoded: Tensor, rows: int, columns: int, bits: int) -> Tensor:
    """Decode uint8 of shape (tiles, `encoded_bytes`) into float32 tiles of shape (tiles, rows, columns)."""
    count = len(encoded)
    packed, seeds, block_scales, column_scales, row_scales = encoded.split(_field_bytes(rows, columns, bits), dim=1)
    codes = _unpack(packed, bits).view(count, -1, BLOCK)
    sign_bit = 1 << (bits - 1)
    index = codes % sign_bit
    scale_words = _read(block_scales, torch.int16).view(count, -1, 1)
    has_record = scale_words < 0
    levels = _levels(index, LEVELS[bits])
    seeds = _read(seeds, torch.int32)
    factors = _signs(seeds.long() & _WORD)
    restored = None
    if _may_be_any(has_record):
        lengths = _record_bytes(has_record, scale_words & 3)
        levels = torch.where(_in_record(lengths), _levels(index >> 1, COARSE_LEVELS[bits]), levels)
        is_named = _read_records(index & 1, lengths)
        factors = torch.where(is_named, 0, factors)
        named_values = (scale_words >> 2 & 3) * (has_record & (seeds.view(count, 1, 1) < 0))
        restored = torch.where(is_named, _infinity(named_values & 1) - _infinity(named_values & 2), 0)
        scale_words = torch.where(has_record, (scale_words & 0x7FFC) - 4 * named_values, scale_words)

    blocks = _hadamard(torch.where(codes >= sign_bit, -levels, levels)) * factors
    blocks = blocks * scale_words.view(torch.bfloat16).float()
    tiles = _tiles(blocks, rows, columns) * _read(column_scales, torch.bfloat16).float().view(count, 1, columns)
    if columns < BLOCK:
        tiles = tiles * _read(row_scales, torch.bfloat16).float().view(count, rows, 1)
    return tiles if restored is None else tiles + _tiles(restored, rows, columns)


def _field_bytes(rows: int, columns: int, bits: int) -> list[int]:
    blocks = -(-rows * columns // BLOCK)
    return [blocks * BLOCK * bits // 8, 4, 2 * blocks, 2 * columns, 0 if columns == BLOCK else 2 * rows]


def _read(field: Tensor, dtype: torch.dtype) -> Tensor:
    """Reinterpret the bytes of a field, which may be unaligned, as a flat tensor."""
    return field.flatten().clone().view(dtype)


def _rms(values: Tensor, dim: int, counts: Tensor) -> Tensor:
    return (values.square().sum(dim, keepdim=True) / counts).sqrt()


def _reciprocal(scales: Tensor) -> Tensor:
    return torch.where(scales < TINY, 0, 1 / scales)


def _rounded(scales: Tensor) -> Tensor:
    """Return the scales as the receiver will read them."""
    return torch.where(scales < TINY, 0, scales).bfloat16().float()


def _blocks(tiles: Tensor) -> Tensor:
    return pad(tiles.flatten(1), (0, -tiles[0].numel() % BLOCK)).view(len(tiles), -1, BLOCK)


def _tiles(blocks: Tensor, rows: int, columns: int) -> Tensor:
    return blocks.flatten(1)[:, : rows * columns].reshape(-1, rows, columns)


def _named_values(blocks: Tensor, nonfinite: Tensor) -> Tensor:
    """Return for each block 0 if it is finite, 1 or 2 if its other elements are all inf or all -inf, and else 3."""
    is_positive = (nonfinite & ~blocks.isneginf()).any(2, keepdim=True)
    is_negative = (nonfinite & ~blocks.isposinf()).any(2, keepdim=True)
    return is_positive + 2 * is_negative


def _infinity(flags: Tensor) -> Tensor:
    return torch.zeros_like(flags, dtype=torch.float32).masked_fill_(flags != 0, torch.inf)


def _filling(blocks: Tensor) -> Tensor:
    """Return the values for each block's zeros that raise its energy to about that of `SPARSE` of its nonzeros."""
    counts = (blocks != 0).sum(2, keepdim=True).clamp(1, SPARSE)
    ramp = 0.5 + torch.arange(BLOCK, device=blocks.device) / BLOCK
    return _rms(blocks, 2, counts) * ((SPARSE - counts) / (BLOCK - counts)).sqrt() * ramp


def _may_be_any(flags: Tensor) -> bool:
    """Return False if no flag is set. Only flags on the CPU are read, since a GPU would block the host."""
    return not flags.is_cpu or bool(flags.any())


def _record_bytes(has_record: Tensor, kinds: Tensor) -> Tensor:
    return _levels(kinds, RECORD_BYTES).int() * has_record


def _in_record(lengths: Tensor) -> Tensor:
    """Return which codes of each block hold a bit of its record."""
    return torch.arange(BLOCK, device=lengths.device) < 8 * lengths


def _write_records(zeros: Tensor, lengths: Tensor) -> Tensor:
    """Return the bits of the records, in the shape of the blocks. Bits after the end of a record are arbitrary."""
    seen = zeros.cumsum(2)
    ordinals = torch.arange(1, _LONGEST_LIST + 1, device=zeros.device).minimum(seen[..., -1:])
    positions = torch.searchsorted(seen, ordinals)
    listed = (positions[..., None] >> torch.arange(8, device=zeros.device)).flatten(2) % 2 == 1
    return torch.where(lengths > _LONGEST_LIST, zeros, pad(listed, (0, BLOCK - 8 * _LONGEST_LIST)))


def _read_records(record_bits: Tensor, lengths: Tensor) -> Tensor:
    """Return which elements of each block are zero."""
    device = record_bits.device
    entries = record_bits[..., : 8 * _LONGEST_LIST].unflatten(2, (_LONGEST_LIST, 8))
    positions = (entries << torch.arange(8, device=device)).sum(3)
    is_entry = torch.arange(_LONGEST_LIST, device=device) < lengths
    listed = torch.zeros_like(record_bits).scatter_add_(2, positions, is_entry.to(record_bits.dtype))
    return torch.where(lengths > _LONGEST_LIST, record_bits, listed) > 0


def _nearest(sizes: Tensor, table: Sequence[int]) -> Tensor:
    index = torch.zeros_like(sizes, dtype=torch.int32)
    for low, high in pairwise(table):
        index += sizes > (low + high) / 2
    return index


def _levels(index: Tensor, table: Sequence[int]) -> Tensor:
    # Indexing a table would need a blocking copy of the table to the device.
    levels = torch.full_like(index, table[0], dtype=torch.float32)
    for position, (low, high) in enumerate(pairwise(table)):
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
    """Return a seed of 31 bits per tile. Maxima need no rounding, so all implementations find the same seeds."""
    rows = torch.arange(row_max.shape[1], device=row_max.device)
    return _hash(_hash(row_max.view(torch.int32) + rows).sum(1) + sender * _GOLDEN) >> 1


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
