"""The Triton kernels of the lossless codec. `compression/lossless_reference.py` defines the format.

Program i works on block i of flat uint8 tensors. Triton cannot compact values in registers, so a program lists
positions in its row of a scratch tensor, and then reads them back in chunks. No kernel is specialized on a length or on
the alignment of a caller's tensor, so the variants that the self-test has checked are the only ones below 2 GiB.
"""

from __future__ import annotations

import triton
import triton.language as tl

BLOCK_BYTES = tl.constexpr(8192)
ELEMENTS = tl.constexpr(4096)  # of a block of 16-bit floats
WORDS = tl.constexpr(1024)  # of a block, for the checksum
CHUNK = tl.constexpr(512)  # values that a program holds in registers. A block usually has about as many changes.
RICE = tl.constexpr(1664)


@triton.jit(do_not_specialize=["nbytes", "stride"], do_not_specialize_on_alignment=["data", "totals"])
def checksum(data: tl.tensor, nbytes: tl.tensor, stride: tl.tensor, totals: tl.tensor) -> None:
    """Add a block's length and mixed words to its row's total. The sum wraps around, so the order does not matter."""
    row = tl.program_id(1).to(tl.int64)
    data += row * stride
    block, first, length = _block(nbytes)
    word = tl.arange(0, WORDS)
    if (data.to(tl.int64) % 8 == 0) & (length % 8 == 0):
        x = tl.load((data + first).to(tl.pointer_type(tl.uint64)) + word, 8 * word < length, 0)
    else:
        x = _load_bytes(data + first, 8 * word, length, 8)
    x += (block * WORDS + word + 1).to(tl.uint64) * 0x9E3779B97F4A7C15
    x = (x ^ (x >> 30)) * 0xBF58476D1CE4E5B9
    x = (x ^ (x >> 27)) * 0x94D049BB133111EB
    mixed = (x ^ (x >> 31)).to(tl.int64, bitcast=True)
    tl.atomic_add(totals + row, length + tl.sum(tl.where(8 * word < length, mixed, 0)), sem="relaxed")


# -- encoding ------------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["nbytes"], do_not_specialize_on_alignment=["new", "old", "total"])
def measure_raw(new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, sizes: tl.tensor, total: tl.tensor) -> None:
    """Store the size of a block that cannot be coded: its length if it has changed, and otherwise 0."""
    block, first, length = _block(nbytes)
    byte = tl.arange(0, BLOCK_BYTES)
    changed = tl.load(new + first + byte, byte < length, 0) != tl.load(old + first + byte, byte < length, 0)
    _store_size(sizes, total, block, tl.max(tl.where(changed, length, 0)))


@triton.jit(do_not_specialize=["nbytes"], do_not_specialize_on_alignment=["new", "old", "total"])
def measure_codes(
    new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, sizes: tl.tensor, total: tl.tensor, positions: tl.tensor,
    layouts: tl.tensor,
) -> None:  # fmt: skip
    """Store a block's size, the positions of its changes, and its layout: (count, start of the binary part)."""
    block, first, length = _block(nbytes)
    positions += block * ELEMENTS
    element = tl.arange(0, ELEMENTS)
    changed = _differences(new + first, old + first, element, 2 * element < length) != 0
    count = _append(positions, 0, ELEMENTS, element, changed)
    tl.debug_barrier()  # threads read positions that other threads wrote

    unary_bits = 0
    binary_bits = 0
    for done in range(0, count, CHUNK):
        unary_length, binary_length, _width, _field = _codes(new + first, old + first, positions, done, count)
        unary_bits += tl.sum(unary_length)
        binary_bits += tl.sum(binary_length)
    binary_start = 2 + tl.cdiv(unary_bits, 8)
    _store_size(sizes, total, block, tl.where(count > 0, tl.minimum(binary_start + tl.cdiv(binary_bits, 8), length), 0))
    tl.store(layouts + 2 * block, count)
    tl.store(layouts + 2 * block + 1, binary_start)


@triton.jit(do_not_specialize=["nbytes"], do_not_specialize_on_alignment=["new", "old"])
def write_codes(
    new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, sizes: tl.tensor, positions: tl.tensor, layouts: tl.tensor,
    ends: tl.tensor, words: tl.tensor,
) -> None:  # fmt: skip
    """Write a coded block to the body, given as zeroed int32 words. `ends` is the cumulative sum of `sizes`."""
    block, first, length = _block(nbytes)
    positions += block * ELEMENTS
    size = tl.load(sizes + block)
    if (size > 0) & (size < length):
        start = _bitmap_bytes(nbytes) + tl.load(ends + block) - size
        count = tl.load(layouts + 2 * block)
        unary_bit = 8 * (start + 2)
        binary_bit = 8 * (start + tl.load(layouts + 2 * block + 1))
        _write_bits(words, 8 * start, count, count > 0)
        for done in range(0, count, CHUNK):
            unary_length, binary_length, width, field = _codes(new + first, old + first, positions, done, count)
            valid = unary_length > 0
            _write_bits(words, unary_bit + tl.cumsum(unary_length) - width - 1, (1 << width) + 1, valid)
            _write_bits(words, binary_bit + tl.cumsum(binary_length) - binary_length, field, valid)
            unary_bit += tl.sum(unary_length)
            binary_bit += tl.sum(binary_length)


@triton.jit(do_not_specialize=["nbytes"], do_not_specialize_on_alignment=["new"])
def write_bytes(new: tl.tensor, nbytes: tl.tensor, sizes: tl.tensor, ends: tl.tensor, body: tl.tensor) -> None:
    """Write the bitmap, the raw blocks and the sizes."""
    block, first, length = _block(nbytes)
    blocks = tl.num_programs(0)
    if block % 8 == 0:
        bit = tl.arange(0, 8)
        flags = tl.load(sizes + block + bit, block + bit < blocks, 0) > 0
        tl.store(body + block // 8, tl.sum(flags.to(tl.int32) << bit).to(tl.uint8))
    parts = body + _bitmap_bytes(nbytes)
    size = tl.load(sizes + block)
    if size == length:
        _copy(new + first, parts + tl.load(ends + block) - size, length)
    if size > 0:
        entry = parts + tl.load(ends + blocks + block) - 2
        tl.store(entry, size.to(tl.uint8))
        tl.store(entry + 1, (size >> 8).to(tl.uint8))


@triton.jit
def _store_size(sizes: tl.tensor, total: tl.tensor, block: tl.tensor, size: tl.tensor) -> None:
    """Store the sizes of a block and of its entry in the table, and add them and the bitmap's bytes to `total`.

    The entries follow all blocks in `sizes`, as in the body, so that one cumulative sum locates both.
    """
    entry = 2 * (size > 0).to(tl.int64)
    tl.store(sizes + block, size)
    tl.store(sizes + tl.num_programs(0) + block, entry)
    tl.atomic_add(total, size + entry + (block % 8 == 0).to(tl.int64), sem="relaxed")


@triton.jit
def _codes(
    new: tl.tensor, old: tl.tensor, positions: tl.tensor, done: tl.tensor, count: tl.tensor
) -> tuple[tl.tensor, tl.tensor, tl.tensor, tl.tensor]:
    """Return the unary and binary lengths (0 past the end), the widths and the binary fields of a chunk of changes."""
    change = done + tl.arange(0, CHUNK)
    valid = change < count
    k = _rice_parameter(count)
    position = _position(positions, change, valid)
    gap = position - _position(positions, change - 1, valid) - 1
    difference = _differences(new, old, position, valid)
    value = ((difference << 1) ^ (difference >> 15)) + 1
    width = _floor_log2(value)
    field = _lowest(gap, k) | (_lowest(value, width) << k)
    return tl.where(valid, (gap >> k) + 1 + width, 0), tl.where(valid, k + width, 0), width, field


@triton.jit
def _differences(new: tl.tensor, old: tl.tensor, element: tl.tensor, valid: tl.tensor) -> tl.tensor:
    return (tl.load(_int16(new) + element, valid, 0) - tl.load(_int16(old) + element, valid, 0)).to(tl.int32)


@triton.jit
def _write_bits(words: tl.tensor, offset: tl.tensor, field: tl.tensor, valid: tl.tensor) -> None:
    shifted = field.to(tl.int64) << (offset & 31)
    for half in tl.static_range(2):
        bits = (shifted >> (32 * half)).to(tl.int32)
        tl.atomic_or(words + (offset >> 5) + half, bits, valid & (bits != 0), sem="relaxed")


# -- decoding ------------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["body_bytes", "nbytes"], do_not_specialize_on_alignment=["body"])
def locate(body: tl.tensor, body_bytes: tl.tensor, nbytes: tl.tensor, spans: tl.tensor) -> None:
    """Store (start, size) of all blocks, in a single program. The size is 0 if a block is not within the body."""
    blocks = tl.cdiv(nbytes.to(tl.int64), BLOCK_BYTES).to(tl.int32)
    entry = body_bytes.to(tl.int64)
    for done in range(0, blocks, CHUNK):
        entry -= 2 * tl.sum(_load_bits(body, done + tl.arange(0, CHUNK), tl.minimum(body_bytes, _bitmap_bytes(nbytes))))

    start = _bitmap_bytes(nbytes)
    for done in range(0, blocks, CHUNK):
        block = done + tl.arange(0, CHUNK)
        flag = _load_bits(body, block, body_bytes)
        size = flag * _load_bytes(body, tl.maximum(entry + 2 * (tl.cumsum(flag) - 1), 0), body_bytes, 2).to(tl.int32)
        end = start + tl.cumsum(size)
        tl.store(spans + 2 * block, end - size, block < blocks)
        tl.store(spans + 2 * block + 1, tl.where(end <= body_bytes, size, 0), block < blocks)
        entry += 2 * tl.sum(flag)
        start += tl.sum(size)


@triton.jit(do_not_specialize=["nbytes"], do_not_specialize_on_alignment=["body", "base"])
def decode_raw(body: tl.tensor, spans: tl.tensor, base: tl.tensor, nbytes: tl.tensor) -> None:
    """Copy a block to `base` if it is raw."""
    block, first, length = _block(nbytes)
    if tl.load(spans + 2 * block + 1) == length:
        _copy(body + tl.load(spans + 2 * block), base + first, length)


@triton.jit(do_not_specialize=["nbytes"], do_not_specialize_on_alignment=["body", "base"])
def decode_codes(body: tl.tensor, spans: tl.tensor, base: tl.tensor, nbytes: tl.tensor, ones: tl.tensor) -> None:
    """Apply a block to `base` if it is coded. `ones` is scratch memory for the positions of the unary part's ones."""
    block, first, length = _block(nbytes)
    ones += block * 2 * ELEMENTS
    code = body + tl.load(spans + 2 * block)
    size = tl.load(spans + 2 * block + 1).to(tl.int32)
    if (size > 2) & (size < length):
        count = tl.minimum(tl.load(code).to(tl.int32) + 256 * tl.load(code + 1).to(tl.int32), ELEMENTS)
        found = 0
        done = 0
        while (2 * count > found) & (8 * size > done):
            bit = done + tl.arange(0, CHUNK)
            found = _append(ones, found, 2 * count, bit, _load_bits(code + 2, bit, size - 2) != 0)
            done += CHUNK
        tl.debug_barrier()  # threads read positions that other threads wrote
        if (count > 0) & (2 * count <= found):
            _apply_changes(code, size, ones, count, _int16(base + first), length // 2)


@triton.jit
def _apply_changes(
    code: tl.tensor, size: tl.tensor, ones: tl.tensor, count: tl.tensor, base: tl.tensor, elements: tl.tensor
) -> None:
    k = _rice_parameter(count)
    binary_bit = 8 * (3 + _position(ones, 2 * count - 1, count > 0) // 8)
    previous = -1
    for done in range(0, count, CHUNK):
        change = done + tl.arange(0, CHUNK)
        valid = change < count
        one = _position(ones, 2 * change, valid)
        quotient = one - _position(ones, 2 * change - 1, valid) - 1
        width = tl.minimum(_position(ones, 2 * change + 1, valid) - one, 16)
        offset = binary_bit + tl.cumsum(k + width) - k - width
        field = (_load_bytes(code, offset >> 3, size, 5).to(tl.int64) >> (offset & 7)).to(tl.int32)
        step = (quotient << k) + _lowest(field, k) + 1
        position = previous + tl.cumsum(step)
        zigzag = _lowest(field >> k, width) + (1 << width) - 1
        difference = ((zigzag >> 1) ^ -(zigzag & 1)).to(tl.int16)
        inside = valid & (position < elements)
        tl.store(base + position, tl.load(base + position, inside, 0) + difference, inside)
        binary_bit += tl.sum(k + width)
        previous += tl.sum(step)


@triton.jit
def _load_bits(data: tl.tensor, bit: tl.tensor, nbytes: tl.tensor) -> tl.tensor:
    return (tl.load(data + (bit >> 3), (bit >> 3) < nbytes, 0).to(tl.int32) >> (bit & 7)) & 1


# -- shared --------------------------------------------------------------------------------------------------------


@triton.jit
def _block(nbytes: tl.tensor) -> tuple[tl.tensor, tl.tensor, tl.tensor]:
    """Return the index, the first byte and the length of this program's block."""
    block = tl.program_id(0).to(tl.int64)
    first = block * BLOCK_BYTES
    return block, first, tl.minimum(nbytes - first, BLOCK_BYTES).to(tl.int32)


@triton.jit
def _bitmap_bytes(nbytes: tl.tensor) -> tl.tensor:
    return tl.cdiv(nbytes.to(tl.int64), 8 * BLOCK_BYTES)


@triton.jit
def _append(
    positions: tl.tensor, count: tl.tensor, limit: tl.tensor, position: tl.tensor, selected: tl.tensor
) -> tl.tensor:
    """Append the selected positions to a list of `count`, and return the new count. Only `limit` are stored."""
    index = tl.cumsum(selected.to(tl.int32)) + count - 1
    tl.store(positions + index, position.to(tl.int16), selected & (index < limit))
    return tl.sum(selected.to(tl.int32)) + count


@triton.jit
def _position(positions: tl.tensor, index: tl.tensor, valid: tl.tensor) -> tl.tensor:
    """Return entries of a list of unsigned positions, with -1 before the first."""
    return tl.where(index < 0, -1, tl.load(positions + index, valid & (index >= 0), 0).to(tl.int32) & 0xFFFF)


@triton.jit
def _load_bytes(data: tl.tensor, start: tl.tensor, nbytes: tl.tensor, COUNT: tl.constexpr) -> tl.tensor:
    """Return unaligned numbers of `COUNT` bytes as uint64. Bytes past the end count as zeros."""
    number = tl.zeros(start.shape, tl.uint64)
    for byte in tl.static_range(COUNT):
        number |= tl.load(data + start + byte, start + byte < nbytes, 0).to(tl.uint64) << (8 * byte)
    return number


@triton.jit
def _copy(source: tl.tensor, target: tl.tensor, length: tl.tensor) -> None:
    byte = tl.arange(0, BLOCK_BYTES)
    tl.store(target + byte, tl.load(source + byte, byte < length), byte < length)


@triton.jit
def _int16(pointer: tl.tensor) -> tl.tensor:
    return pointer.to(tl.pointer_type(tl.int16))


@triton.jit
def _rice_parameter(count: tl.tensor) -> tl.tensor:
    return _floor_log2(tl.full((), RICE, tl.int32) // count * 2 + 1)


@triton.jit
def _floor_log2(x: tl.tensor) -> tl.tensor:
    return (x.to(tl.float32).to(tl.int32, bitcast=True) >> 23) - 127


@triton.jit
def _lowest(x: tl.tensor, bits: tl.tensor) -> tl.tensor:
    return x & ((1 << bits) - 1)
