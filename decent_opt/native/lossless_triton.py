"""The Triton kernels of the lossless codec. `compression/lossless_reference.py` defines the format.

A program works on one block of flat uint8 tensors. Triton cannot compact values in registers, so it lists positions in
its row of a scratch tensor, and then reads them back in chunks. No kernel is specialized on a length or on the
alignment of a caller's tensor, so the variants that the self-test has checked are the only ones below 2 GiB.

A launch that hashes or encodes covers `count` tensors. The first is an argument, and `table` locates the others.
"""

from __future__ import annotations

import triton
import triton.language as tl

BLOCK_BYTES = tl.constexpr(8192)
ELEMENTS = tl.constexpr(4096)  # of a block of 16-bit floats
WORDS = tl.constexpr(1024)  # of a block, for the checksum
CHUNK = tl.constexpr(512)  # values that a program holds in registers. A block usually has about as many changes.
RICE = tl.constexpr(1664)
# A row of the table: a tensor's first program, its length, and how far its new and old bytes are from the first's.
PROGRAM, NBYTES, NEW, OLD, COLUMNS = map(tl.constexpr, range(5))


@triton.jit(do_not_specialize=["nbytes", "count"], do_not_specialize_on_alignment=["data", "table", "totals"])
def checksum(data: tl.tensor, nbytes: tl.tensor, table: tl.tensor, count: tl.tensor, totals: tl.tensor) -> None:
    """Add a block's length and mixed words to its tensor's total. The sum wraps around, so any order gives the same."""
    index, block, size, data, _old = _find(data, data, nbytes, table, count)
    first, length = _span(block, size)
    word = tl.arange(0, WORDS)
    if (data.to(tl.int64) % 8 == 0) & (length % 8 == 0):
        x = tl.load((data + first).to(tl.pointer_type(tl.uint64)) + word, 8 * word < length, 0)
    else:
        x = _load_bytes(data + first, 8 * word, length, 8)
    x += (block * WORDS + word + 1).to(tl.uint64) * 0x9E3779B97F4A7C15
    x = (x ^ (x >> 30)) * 0xBF58476D1CE4E5B9
    x = (x ^ (x >> 27)) * 0x94D049BB133111EB
    mixed = (x ^ (x >> 31)).to(tl.int64, bitcast=True)
    tl.atomic_add(totals + index, length + tl.sum(tl.where(8 * word < length, mixed, 0)), sem="relaxed")


# -- encoding ------------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["nbytes", "count"], do_not_specialize_on_alignment=["new", "old", "table", "totals"])
def measure_raw(
    new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, table: tl.tensor, count: tl.tensor, sizes: tl.tensor,
    totals: tl.tensor,
) -> None:  # fmt: skip
    """Store the size of a block that cannot be coded: its length if it has changed, and otherwise 0."""
    index, block, tensor_bytes, new, old = _find(new, old, nbytes, table, count)
    first, length = _span(block, tensor_bytes)
    byte = tl.arange(0, BLOCK_BYTES)
    changed = tl.load(new + first + byte, byte < length, 0) != tl.load(old + first + byte, byte < length, 0)
    _store_size(sizes, totals + index, block, tl.max(tl.where(changed, length, 0)))


@triton.jit(do_not_specialize=["nbytes", "count"], do_not_specialize_on_alignment=["new", "old", "table", "totals"])
def measure_codes(
    new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, table: tl.tensor, count: tl.tensor, sizes: tl.tensor,
    totals: tl.tensor, positions: tl.tensor, layouts: tl.tensor,
) -> None:  # fmt: skip
    """Store a block's size, the positions of its changes, and its layout: (changes, start of the binary part)."""
    index, block, tensor_bytes, new, old = _find(new, old, nbytes, table, count)
    first, length = _span(block, tensor_bytes)
    positions += _program() * ELEMENTS
    element = tl.arange(0, ELEMENTS)
    changed = _differences(new + first, old + first, element, 2 * element < length) != 0
    changes = _append(positions, 0, ELEMENTS, element, changed)
    tl.debug_barrier()  # threads read positions that other threads wrote

    unary_bits = 0
    binary_bits = 0
    for done in range(0, changes, CHUNK):
        unary_length, binary_length, _width, _field = _codes(new + first, old + first, positions, done, changes)
        unary_bits += tl.sum(unary_length)
        binary_bits += tl.sum(binary_length)
    binary_start = 2 + tl.cdiv(unary_bits, 8)
    size = tl.where(changes > 0, tl.minimum(binary_start + tl.cdiv(binary_bits, 8), length), 0)
    _store_size(sizes, totals + index, block, size)
    tl.store(layouts + 2 * _program(), changes)
    tl.store(layouts + 2 * _program() + 1, binary_start)


@triton.jit(
    do_not_specialize=["nbytes", "count", "earlier", "capacity"],
    do_not_specialize_on_alignment=["new", "old", "table", "totals", "words"],
)
def write_codes(
    new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, table: tl.tensor, count: tl.tensor, sizes: tl.tensor,
    ends: tl.tensor, totals: tl.tensor, earlier: tl.tensor, capacity: tl.tensor, words: tl.tensor,
    positions: tl.tensor, layouts: tl.tensor,
) -> None:  # fmt: skip
    """Write a coded block to zeroed int32 words, unless its body ends beyond `capacity` bytes.

    `ends` is the cumulative sum of `sizes`. `totals` has the sizes of `earlier` bodies, and then those of this launch.
    """
    index, block, tensor_bytes, new, old = _find(new, old, nbytes, table, count)
    first, length = _span(block, tensor_bytes)
    positions += _program() * ELEMENTS
    size = tl.load(sizes + _program())
    body, stop = _body_span(totals, earlier + index)
    if (size > 0) & (size < length) & (stop <= capacity):
        start = body + _part_start(sizes, ends, block, tensor_bytes)
        changes = tl.load(layouts + 2 * _program())
        unary_bit = 8 * (start + 2)
        binary_bit = 8 * (start + tl.load(layouts + 2 * _program() + 1))
        _write_bits(words, 8 * start, changes, changes > 0)
        for done in range(0, changes, CHUNK):
            unary_length, binary_length, width, field = _codes(new + first, old + first, positions, done, changes)
            valid = unary_length > 0
            _write_bits(words, unary_bit + tl.cumsum(unary_length) - width - 1, (1 << width) + 1, valid)
            _write_bits(words, binary_bit + tl.cumsum(binary_length) - binary_length, field, valid)
            unary_bit += tl.sum(unary_length)
            binary_bit += tl.sum(binary_length)


@triton.jit(
    do_not_specialize=["nbytes", "count", "earlier", "capacity"],
    do_not_specialize_on_alignment=["new", "old", "table", "totals", "out"],
)
def write_bytes(
    new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, table: tl.tensor, count: tl.tensor, sizes: tl.tensor,
    ends: tl.tensor, totals: tl.tensor, earlier: tl.tensor, capacity: tl.tensor, out: tl.tensor,
) -> None:  # fmt: skip
    """Write the bitmap, the raw blocks and the sizes of the bodies that `write_codes` has begun."""
    index, block, tensor_bytes, new, old = _find(new, old, nbytes, table, count)
    first, length = _span(block, tensor_bytes)
    remaining = tl.cdiv(tensor_bytes, BLOCK_BYTES) - block  # with this one
    body, stop = _body_span(totals, earlier + index)
    if stop <= capacity:
        if block % 8 == 0:
            bit = tl.arange(0, 8)
            flags = tl.load(sizes + _program() + bit, bit < remaining, 0) > 0
            tl.store(out + body + block // 8, tl.sum(flags.to(tl.int32) << bit).to(tl.uint8))
        size = tl.load(sizes + _program())
        if size == length:
            _copy(new + first, out + body + _part_start(sizes, ends, block, tensor_bytes), length)
        if size > 0:
            entry_end = ends + tl.num_programs(0) + _program()
            entry = out + stop - (tl.load(entry_end + remaining - 1) - tl.load(entry_end)) - 2
            tl.store(entry, size.to(tl.uint8))
            tl.store(entry + 1, (size >> 8).to(tl.uint8))


@triton.jit
def _store_size(sizes: tl.tensor, total: tl.tensor, block: tl.tensor, size: tl.tensor) -> None:
    """Store the sizes of a block and of its entry at the body's end, and add them and the bitmap's bytes to `total`.

    The entries follow all blocks in `sizes`, so that one cumulative sum locates both.
    """
    entry = 2 * (size > 0).to(tl.int64)
    tl.store(sizes + _program(), size)
    tl.store(sizes + tl.num_programs(0) + _program(), entry)
    tl.atomic_add(total, size + entry + (block % 8 == 0).to(tl.int64), sem="relaxed")


@triton.jit
def _body_span(totals: tl.tensor, index: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return where a body starts and stops, after all earlier ones."""
    sums = tl.zeros((CHUNK,), tl.int64)
    for done in range(0, index, CHUNK):
        other = done + tl.arange(0, CHUNK)
        sums += tl.load(totals + other, other < index, 0)
    start = tl.sum(sums)
    return start, start + tl.load(totals + index)


@triton.jit
def _part_start(sizes: tl.tensor, ends: tl.tensor, block: tl.tensor, nbytes: tl.tensor) -> tl.tensor:
    """Return where this program's block starts in its body."""
    own = _program()
    first = own - block
    return _bitmap_bytes(nbytes) + tl.load(ends + own) - tl.load(sizes + own) - tl.load(ends + first - 1, first > 0, 0)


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


@triton.jit(do_not_specialize=["body_bytes", "nbytes", "is_half"], do_not_specialize_on_alignment=["body", "base"])
def decode(
    body: tl.tensor, body_bytes: tl.tensor, base: tl.tensor, nbytes: tl.tensor, is_half: tl.tensor, ones: tl.tensor
) -> None:
    """Apply a block to `base`. `ones` is scratch memory for the positions of the unary part's ones."""
    block = _program()
    first, length = _span(block, nbytes)
    if _load_bits(body, block, body_bytes) != 0:
        start, size = _locate(body, body_bytes, block, nbytes)
        if size == length:
            _copy(body + start, base + first, length)
        if (is_half != 0) & (size > 2) & (size < length):
            _apply_code(body + start, size, ones + block * 2 * ELEMENTS, _int16(base + first), length // 2)


@triton.jit
def _locate(body: tl.tensor, body_bytes: tl.tensor, block: tl.tensor, nbytes: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the start and the size of a changed block. The size is 0 if the block is not within the body.

    Each program adds the sizes before its own, which saves a launch. In a chunk of the cache, they have at most 8 KiB.
    """
    bitmap_bytes = tl.minimum(body_bytes, _bitmap_bytes(nbytes)).to(tl.int32)
    changed = tl.zeros((CHUNK,), tl.int32)
    changed_before = tl.zeros((CHUNK,), tl.int32)
    for done in range(0, bitmap_bytes, CHUNK):
        byte = done + tl.arange(0, CHUNK)
        flags = tl.load(body + byte, byte < bitmap_bytes, 0).to(tl.int32)
        changed += _count_ones(flags)
        changed_before += _count_ones(_lowest(flags, tl.minimum(tl.maximum(block.to(tl.int32) - 8 * byte, 0), 8)))
    entries = body_bytes.to(tl.int64) - 2 * tl.sum(changed)
    own = tl.sum(changed_before)

    sums = tl.zeros((CHUNK,), tl.int64)
    for done in range(0, own, CHUNK):
        other = done + tl.arange(0, CHUNK)
        sums += _load_uint16(body + entries + 2 * other, other < tl.where(entries >= 0, own, 0))
    start = _bitmap_bytes(nbytes) + tl.sum(sums)
    size = _load_uint16(body + entries + 2 * own, entries >= 0)
    return start, tl.where(start + size <= body_bytes, size, 0)


@triton.jit
def _apply_code(code: tl.tensor, size: tl.tensor, ones: tl.tensor, base: tl.tensor, elements: tl.tensor) -> None:
    count = tl.minimum(_load_uint16(code, size > 2), ELEMENTS)
    found = 0
    done = 0
    while (2 * count > found) & (8 * size > done):
        bit = done + tl.arange(0, CHUNK)
        found = _append(ones, found, 2 * count, bit, _load_bits(code + 2, bit, size - 2) != 0)
        done += CHUNK
    tl.debug_barrier()  # threads read positions that other threads wrote
    if (count > 0) & (2 * count <= found):
        _apply_changes(code, size, ones, count, base, elements)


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


@triton.jit
def _load_uint16(data: tl.tensor, valid: tl.tensor) -> tl.tensor:
    return tl.load(data, valid, 0).to(tl.int32) + 256 * tl.load(data + 1, valid, 0).to(tl.int32)


@triton.jit
def _count_ones(byte: tl.tensor) -> tl.tensor:
    pairs = byte - ((byte >> 1) & 0x55)
    nibbles = (pairs & 0x33) + ((pairs >> 2) & 0x33)
    return (nibbles + (nibbles >> 4)) & 0x0F


# -- shared --------------------------------------------------------------------------------------------------------


@triton.jit
def _program() -> tl.tensor:
    return tl.program_id(0).to(tl.int64)


@triton.jit
def _find(
    new: tl.tensor, old: tl.tensor, nbytes: tl.tensor, table: tl.tensor, count: tl.tensor
) -> tuple[tl.tensor, tl.tensor, tl.tensor, tl.tensor, tl.tensor]:
    """Return the index of this program's tensor, its block in that tensor, and the tensor's length and pointers."""
    index = 0 * count
    stop = count
    while index + 1 < stop:
        middle = (index + stop) // 2
        has_begun = tl.load(table + middle * COLUMNS + PROGRAM) <= _program()
        index = tl.where(has_begun, middle, index)
        stop = tl.where(has_begun, stop, middle)
    row = table + index * COLUMNS
    is_listed = index > 0
    block = _program() - tl.load(row + PROGRAM, is_listed, 0)
    length = tl.where(is_listed, tl.load(row + NBYTES, is_listed, 0), nbytes.to(tl.int64))
    return index, block, length, new + tl.load(row + NEW, is_listed, 0), old + tl.load(row + OLD, is_listed, 0)


@triton.jit
def _span(block: tl.tensor, nbytes: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the first byte and the length of a block."""
    first = block * BLOCK_BYTES
    return first, tl.minimum(nbytes - first, BLOCK_BYTES).to(tl.int32)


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
