"""The format of the lossless codec in torch operations: the reference and fallback of the C and Triton kernels.

All functions take tensors as flat uint8 views. Numbers are little-endian, and bits fill a byte from its lowest.

A tensor is cut into independent blocks of `BLOCK_BYTES`. The body of a message consists of

* one bit per block, which is set if the block has changed, padded to a byte;
* the changed blocks;
* their sizes, as uint16.

A block whose size equals its length is raw. A block of 16-bit floats (`is_half`) is coded if that is shorter. Each of
its `count` changed elements is then described by two numbers:

* The gap is the number of unchanged elements since the previous change. It is about geometrically distributed, and has
  a Rice code with the parameter k = bit_length(RICE // count).
* The value is the wrapping difference of the bit patterns, with -1, +1, -2, ... mapped to 2, 3, 4, ... It has a heavy
  tail, because floats are dense near zero, and an Elias gamma code. Its width is bit_length(value) - 1.

The unary and binary parts of the codes are stored apart, so that prefix sums locate every code. A coded block has

1. `count`, as uint16;
2. per change, gap >> k zeros, a one, width - 1 zeros and a one, padded to a byte at the end;
3. per change, the lowest k bits of the gap and the lowest `width` bits of the value, padded likewise.

Decoders stay within bounds for any body, but do not report damage. The checksums in `lossless.py` detect it.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import pad

BLOCK_BYTES = 8192
RICE = 1664  # k grows when the changes fall to 41 %, 20 %, 10 %, ... of a block

_BATCH = 64  # blocks that are processed at once, which bounds the scratch memory
_GPU_BATCH = 512  # a batch takes the same number of launches and host synchronizations, whatever its size
_GPU_CHECKSUM_BATCH = 4096  # a checksum needs much less scratch memory per block
# The constants of SplitMix64, as int64.
_GOLDEN = 0x9E3779B97F4A7C15 - 2**64
_FIRST_FACTOR = 0xBF58476D1CE4E5B9 - 2**64
_SECOND_FACTOR = 0x94D049BB133111EB - 2**64


def checksum(data: Tensor) -> Tensor:
    """Return len(data) + sum_i mix(word_i + i GOLDEN) modulo 2^64, where mix is the bijection of SplitMix64.

    The 64-bit words are counted from 1, and the last one is padded with zeros.
    """
    total = data.new_full((), len(data), dtype=torch.int64)
    batch_bytes = BLOCK_BYTES * (_BATCH if data.is_cpu else _GPU_CHECKSUM_BATCH)
    for start in range(0, len(data), batch_bytes):
        x = _rows(data[start : start + batch_bytes], 8).view(torch.int64).flatten()
        x += torch.arange(start // 8 + 1, start // 8 + 1 + len(x), device=x.device) * _GOLDEN
        x = _xorshift(x, 30) * _FIRST_FACTOR
        x = _xorshift(x, 27) * _SECOND_FACTOR
        total += _xorshift(x, 31).sum()
    return total


def encode(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the body that turns `old` into `new`, which must not be empty."""
    flags = []
    parts = []
    batch_bytes = BLOCK_BYTES * (_BATCH if new.is_cpu else _GPU_BATCH)
    for new_batch, old_batch in zip(new.split(batch_bytes), old.split(batch_bytes), strict=True):
        differences = _rows(new_batch, BLOCK_BYTES).view(torch.int16) - _rows(old_batch, BLOCK_BYTES).view(torch.int16)
        flags.append(differences.any(1))
        changed = flags[-1].nonzero().flatten()
        blocks = [_block(new_batch, index) for index in changed.tolist()]
        if is_half and blocks:
            codes = _encode_blocks(differences[changed])
            blocks = [code if len(code) < len(raw) else raw for raw, code in zip(blocks, codes, strict=True)]
        parts += blocks
    bitmap = (_rows(torch.cat(flags), 8) * (1 << torch.arange(8, device=new.device))).sum(1).to(torch.uint8)
    sizes = torch.tensor([len(part) for part in parts], dtype=torch.int16, device="cpu").to(new.device)
    return torch.cat([bitmap, *parts, sizes.view(torch.uint8)])


def decode_(body: Tensor, base: Tensor, is_half: bool) -> None:
    """Apply a body to `base` in place."""
    blocks = -(-len(base) // BLOCK_BYTES)
    start = -(-blocks // 8)
    changed = _bits(body[:start])[:blocks].nonzero().flatten().tolist()
    stop = len(body) - 2 * len(changed)
    if stop < start:
        return
    sizes = _uint16(body[stop:].view(len(changed), 2)).tolist()
    if sum(sizes) != stop - start or not sizes:
        return
    parts = body[start:stop].split(sizes)
    count = _BATCH if base.is_cpu else _GPU_BATCH
    for first in range(0, len(changed), count):
        batch = slice(first, first + count)
        _apply_([_block(base, index) for index in changed[batch]], parts[batch], is_half)


def _apply_(blocks: Sequence[Tensor], parts: Sequence[Tensor], is_half: bool) -> None:
    """Apply a raw or coded part to each block, without launching a kernel per block."""
    pairs = list(zip(blocks, parts, strict=True))
    raw = [(block, part) for block, part in pairs if len(part) == len(block)]
    coded = [(block, part) for block, part in pairs if is_half and 2 < len(part) < len(block)]
    if raw:
        torch._foreach_copy_([block for block, _ in raw], [part for _, part in raw])
    if coded:
        zeros = parts[0].new_zeros(max(len(code) for _, code in coded))
        padded = torch.cat([piece for _, code in coded for piece in (code, zeros[len(code) :])])
        differences = _decode_blocks(padded.view(len(coded), -1))
        targets = [block.view(torch.int16) for block, _ in coded]
        torch._foreach_add_(targets, [row[: len(target)] for row, target in zip(differences, targets, strict=True)])


def _encode_blocks(differences: Tensor) -> tuple[Tensor, ...]:
    """Return the code of each row of int16 differences. Every row must have a change."""
    block, position = differences.nonzero(as_tuple=True)  # singular names have one entry per change
    counts = differences.count_nonzero(1)
    lasts = counts.cumsum(0) - 1
    k = _bit_length(RICE // counts)[block]
    gap = _gaps(position, block)
    difference = differences[block, position].long()
    value = 2 * difference.abs() + (difference > 0)
    width = _bit_length(value) - 1

    unary_end = _cumsum_per_block((gap >> k) + 1 + width, block, counts)
    binary_end = _cumsum_per_block(k + width, block, counts)
    unary_bytes = (unary_end[lasts] + 7) // 8
    sizes = 2 + unary_bytes + (binary_end[lasts] + 7) // 8
    starts = sizes.cumsum(0) - sizes
    unary_end += 8 * (starts + 2)[block]
    binary_end += 8 * (starts + 2 + unary_bytes)[block]

    total = int(sizes.sum())
    words = sizes.new_zeros(total // 4 + 2)
    _write_bits_(words, 8 * starts, counts)
    _write_bits_(words, unary_end - width - 1, (1 << width) + 1)
    _write_bits_(words, binary_end - width - k, _lowest(gap, k) | (_lowest(value, width) << k))
    return tuple(words.to(torch.int32).view(torch.uint8)[:total].split(sizes.tolist()))


def _decode_blocks(codes: Tensor) -> Tensor:
    """Return the int16 differences for each row of zero-padded codes."""
    differences = codes.new_zeros((len(codes), BLOCK_BYTES // 2), dtype=torch.int16)
    counts = _uint16(codes)
    bits = _bits(codes[:, 2:])
    block, one = (bits & (bits.cumsum(1, dtype=torch.int32) <= 2 * counts[:, None])).nonzero(as_tuple=True)
    if len(one) != 2 * counts.sum() or not counts.all():
        return differences
    zeros = _gaps(one, block)
    block = block[::2]
    k = _bit_length(RICE // counts)[block]
    width = (zeros[1::2] + 1).clamp(max=16)

    binary_starts = 3 + one[2 * counts.cumsum(0) - 1] // 8
    binary_end = 8 * (block * codes.shape[1] + binary_starts[block]) + _cumsum_per_block(k + width, block, counts)
    field = _read_bits(codes.flatten(), binary_end - width - k)
    position = _cumsum_per_block((zeros[::2] << k) + _lowest(field, k) + 1, block, counts) - 1
    value = _lowest(field >> k, width) + (1 << width)
    difference = (value >> 1) * (2 * (value & 1) - 1)
    differences[block, position.clamp(max=BLOCK_BYTES // 2 - 1)] = difference.to(torch.int16)
    return differences


def _gaps(position: Tensor, block: Tensor) -> Tensor:
    """Return how many positions are skipped before each one, starting again in every block."""
    is_first = block != pad(block[:-1], (1, 0), value=-1)
    return torch.where(is_first, position, position - position.roll(1) - 1)


def _cumsum_per_block(values: Tensor, block: Tensor, counts: Tensor) -> Tensor:
    sums = values.cumsum(0)
    firsts = counts.cumsum(0) - counts
    return sums - (sums[firsts] - values[firsts])[block]


def _write_bits_(words: Tensor, offsets: Tensor, fields: Tensor) -> None:
    """Add fields of less than 32 bits at bit offsets. Only the lower half of each int64 word counts."""
    shifted = fields << (offsets & 31)
    words.index_add_(0, offsets >> 5, shifted)
    words[1:].index_add_(0, offsets >> 5, shifted >> 32)


def _read_bits(data: Tensor, offsets: Tensor) -> Tensor:
    """Return at least 32 bits from each bit offset."""
    words = _rows(data, 4).view(torch.int32).flatten().long()
    pairs = (words & 0xFFFFFFFF) | (words.roll(-1) << 32)
    return pairs[(offsets >> 5).clamp(max=len(pairs) - 1)] >> (offsets & 31)


def _rows(data: Tensor, length: int) -> Tensor:
    """Return an aligned copy, padded with zeros, in rows of this length."""
    return torch.cat([data, data.new_zeros(-len(data) % length)]).view(-1, length)


def _block(data: Tensor, index: int) -> Tensor:
    return data[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]


def _bits(data: Tensor) -> Tensor:
    return (data[..., None] & (1 << torch.arange(8, dtype=torch.uint8, device=data.device))).bool().flatten(-2)


def _uint16(rows: Tensor) -> Tensor:
    return rows[:, 0] + 256 * rows[:, 1].long()


def _bit_length(x: Tensor) -> Tensor:
    return ((x.float().view(torch.int32) >> 23) - 126).clamp(min=0).long()


def _lowest(x: Tensor, bits: Tensor) -> Tensor:
    return x & ((1 << bits) - 1)


def _xorshift(x: Tensor, bits: int) -> Tensor:
    return x ^ ((x >> bits) & (2 ** (64 - bits) - 1))  # torch's shift extends the sign
