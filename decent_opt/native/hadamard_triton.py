"""The Triton kernels of the quantized all-reduce. `compression/hadamard_reference.py` defines the format and the steps.

Program i works on the tile in row i of a table; see `MessageLayout.table`. Tiles that have 256 columns and aligned rows
take a path with vector loads and without integer divisions (`ALIGNED`). `LEVELS` holds one level per byte.
"""

from __future__ import annotations

import inspect

import triton
import triton.language as tl

TILE = tl.constexpr(256)  # rows and columns of a full tile, and elements of a Hadamard block
BATCH = tl.constexpr(16)  # rows or blocks that a program holds in registers
TINY = tl.constexpr(2.0**-100)
UNIT = tl.constexpr(46.5)
SPARSE = tl.constexpr(64)
GOLDEN = tl.constexpr(0x9E3779B9)
RECORD_BYTES = tl.constexpr(0x20_08_02_01)  # the length of each kind of record of zeros, one per byte
LONGEST_LIST = tl.constexpr(8)  # a longer record is a mask
COARSE_LEVELS = tl.constexpr(0x64_3E_23_0B_46_15_25)  # 37; 21, 70; 11, 35, 62, 100: those for 2, 3 and 4 bits
# Triton 3.4, which comes with torch 2.8, lacks this option.
CAN_DISABLE_HOISTING = tl.constexpr("disable_licm" in inspect.signature(tl.range).parameters)


# -- encoding ------------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["sender"], do_not_specialize_on_alignment=["buffer"])
def encode(
    buffer: tl.tensor, table: tl.tensor, message: tl.tensor, sender: tl.tensor, BITS: tl.constexpr, LEVELS: tl.constexpr
) -> None:
    """Encode one tile per program."""
    tile, rows, columns, stride, quantized, start = _read_table(buffer, table)
    encoded = message + start
    if not quantized:
        _encode_unquantized(tile, columns, encoded)
    elif _is_aligned(tile, columns, stride):
        _encode_tile(_aligned(tile), rows, TILE, _aligned_stride(stride), encoded, sender, BITS, LEVELS, True)
    else:
        _encode_tile(tile, rows, columns, stride, encoded, sender, BITS, LEVELS, False)


@triton.jit
def _encode_unquantized(tile: tl.tensor, count: tl.tensor, encoded: tl.tensor) -> None:
    padded = tl.cdiv(count, 4) * 4
    for first in range(0, count, BATCH * TILE):
        element = first + tl.arange(0, BATCH * TILE)
        values = tl.load(tile + element, element < count, 0.0).to(tl.float32)
        tl.store(encoded.to(tl.pointer_type(tl.float32)) + element, values, element < padded)


@triton.jit
def _encode_tile(
    tile: tl.tensor, rows: tl.tensor, columns: tl.tensor, stride: tl.tensor, encoded: tl.tensor, sender: tl.tensor,
    BITS: tl.constexpr, LEVELS: tl.constexpr, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    """A tile does not fit in registers, so it is read three times. The scales are kept in the message in between."""
    blocks, seed_field, block_scales, column_scales, row_scales, end = _fields(encoded, rows, columns, BITS)

    # 1.
    digest = _write_scales(tile, rows, columns, stride, row_scales, column_scales)
    seed = _hash(digest + sender.to(tl.uint32) * GOLDEN)
    tl.store(seed_field, seed)
    tl.debug_barrier()  # threads read scales that other threads wrote

    signs = _signs(seed)
    for first in range(0, blocks, BATCH):
        block = first + tl.arange(0, BATCH)[:, None]
        row, column = _positions(block, columns, ALIGNED)
        row_scale = _load_scales(row_scales + row, row < rows)
        column_scale = _load_scales(column_scales + column, column < columns)
        values = tl.load(tile + row * stride + column, row < rows, 0.0).to(tl.float32)
        scaled = values * _reciprocal(row_scale) * _reciprocal(column_scale)
        zeros = (scaled == 0) & (row_scale > 0) & (column_scale > 0)
        count = tl.sum(zeros.to(tl.int32), 1, keep_dims=True)
        most_zeros = tl.max(count)
        if most_zeros > LONGEST_LIST:
            scaled = tl.where((count > LONGEST_LIST) & (scaled == 0), _filling(scaled), scaled)

        # 2. Scaled values are at most about 16. Rounding them to float16 adds far less error than step 3.
        z = _hadamard(scaled * signs)

        # 3.
        energy = tl.sum(z * z, 1, keep_dims=True)
        size = tl.abs(z)
        factor = UNIT * _reciprocal(tl.sqrt(energy / TILE))
        index = _nearest_level(size * factor, BITS, LEVELS)
        levels = _level(index, LEVELS)

        # 5. It changes levels, so it precedes their scale.
        kind = (count > 1).to(tl.int32) + (count > 2).to(tl.int32) + (count > LONGEST_LIST).to(tl.int32)
        if most_zeros > 0:
            length = _record_bytes(count > 0, kind)
            coarse = _nearest_level(size * factor, BITS - 1, COARSE_LEVELS >> (8 * ((1 << (BITS - 2)) - 1)))
            index = tl.where(_in_record(length), 2 * coarse + _write_records(zeros, length), index)
            levels = tl.where(_in_record(length), _coarse_level(coarse, BITS), levels)
        _store_codes(encoded, block, blocks, index | ((z < 0).to(tl.int32) << (BITS - 1)), BITS)

        # 4.
        block_scale = energy * _reciprocal(tl.sum(size * levels, 1, keep_dims=True)) / TILE
        if columns == TILE:
            block_scale *= _load_scales(row_scales + block, block < blocks)
            tl.debug_barrier()  # the block scales overwrite the row scales
        shortened = (block_scale.to(tl.uint32, bitcast=True) + (seed & 0x3FFFF)) >> 18 << 2
        marked = (shortened.to(tl.int32) | kind | 0x8000).to(tl.uint16)
        tl.store(block_scales + block, tl.where(count > 0, marked, _bfloat16_bits(block_scale)), block < blocks)

    # Padding must not leak the contents of memory to the network.
    padding = tl.arange(0, 8)
    tl.store(end + padding, 0, 2 * padding < (-end.to(tl.int64) & 15))


@triton.jit
def _write_scales(
    tile: tl.tensor, rows: tl.tensor, columns: tl.tensor, stride: tl.tensor,
    row_scales: tl.tensor, column_scales: tl.tensor,
) -> tl.tensor:  # fmt: skip
    """Store the row and column scales, and return the sum of the hashes of the row maxima."""
    column = tl.arange(0, TILE)[None, :]
    hashes = tl.zeros((BATCH, 1), tl.uint32)
    nonzeros = tl.zeros((BATCH, TILE), tl.int32)
    squares = tl.zeros((BATCH, TILE), tl.float32)
    for first in range(0, rows, BATCH):
        row = first + tl.arange(0, BATCH)[:, None]
        values = tl.load(tile + row * stride + column, (row < rows) & (column < columns), 0.0).to(tl.float32)
        row_max = _row_max(values)
        hashes += tl.where(row < rows, _hash(row_max.to(tl.uint32, bitcast=True) + row.to(tl.uint32)), 0)
        bounded = values * _reciprocal(row_max)
        squares += bounded * bounded
        nonzeros += (values != 0).to(tl.int32)
    column_counts = tl.maximum(tl.sum(nonzeros, 0, keep_dims=True), 1)
    column_factors = _reciprocal(tl.sqrt(tl.sum(squares, 0, keep_dims=True) / column_counts))

    squares = tl.zeros((BATCH, TILE), tl.float32)
    for first in range(0, rows, BATCH):
        row = first + tl.arange(0, BATCH)[:, None]
        values = tl.load(tile + row * stride + column, (row < rows) & (column < columns), 0.0).to(tl.float32)
        row_max = _row_max(values)
        balanced = values * _reciprocal(row_max) * column_factors
        row_scale = _scale_bits(row_max * tl.sqrt(tl.sum(balanced * balanced, 1, keep_dims=True) / _row_counts(values)))
        tl.store(row_scales + row, row_scale, row < rows)
        scaled = values * _reciprocal(_from_bfloat16_bits(row_scale))
        squares += scaled * scaled
    column_scale = _scale_bits(tl.sqrt(tl.sum(squares, 0, keep_dims=True) / column_counts))
    tl.store(column_scales + column, column_scale, column < columns)
    return tl.sum(hashes)


@triton.jit
def _row_max(values: tl.tensor) -> tl.tensor:
    """Compare magnitudes as integers, because the maximum of floats would drop a NaN."""
    magnitudes = values.to(tl.int32, bitcast=True) & 0x7FFFFFFF
    return tl.max(magnitudes, 1, keep_dims=True).to(tl.float32, bitcast=True)


@triton.jit
def _row_counts(values: tl.tensor) -> tl.tensor:
    """Return the number of nonzeros in each row, or 1 if it has none."""
    return tl.maximum(tl.sum((values != 0).to(tl.int32), 1, keep_dims=True), 1)


@triton.jit
def _filling(blocks: tl.tensor) -> tl.tensor:
    """Return the values for each block's zeros that raise its energy to about that of `SPARSE` of its nonzeros."""
    counts = tl.minimum(_row_counts(blocks), SPARSE).to(tl.float32)
    ramp = 0.5 + tl.arange(0, TILE)[None, :].to(tl.float32) / TILE
    return tl.sqrt(tl.sum(blocks * blocks, 1, keep_dims=True) / counts * (SPARSE - counts) / (TILE - counts)) * ramp


@triton.jit
def _nearest_level(sizes: tl.tensor, BITS: tl.constexpr, LEVELS: tl.constexpr) -> tl.tensor:
    index = tl.zeros(sizes.shape, tl.int32)
    for low in tl.static_range((1 << (BITS - 1)) - 1):
        index += (sizes > (((LEVELS >> (8 * low)) & 0xFF) + ((LEVELS >> (8 * low + 8)) & 0xFF)) / 2).to(tl.int32)
    return index


@triton.jit
def _write_records(zeros: tl.tensor, length: tl.tensor) -> tl.tensor:
    """Return the bits of the records, in the shape of the blocks. Bits after the end of a record are arbitrary."""
    element = tl.arange(0, TILE)[None, :]
    record_bits = zeros.to(tl.int32)
    position = tl.full((BATCH, 1), -1, tl.int32)
    for entry in range(_longest_list(length)):
        following = tl.min(tl.where(zeros & (element > position), element, TILE), 1, keep_dims=True)
        position = tl.where(following < TILE, following, position)
        is_entry = (element >> 3 == entry) & (length <= LONGEST_LIST)
        record_bits = tl.where(is_entry, (position >> (element & 7)) & 1, record_bits)
    return record_bits


@triton.jit
def _store_codes(encoded: tl.tensor, block: tl.tensor, blocks: tl.tensor, codes: tl.tensor, BITS: tl.constexpr) -> None:
    words = tl.sum(tl.reshape(codes, (BATCH, TILE // 8, 8)) << (tl.arange(0, 8) * BITS), 2, keep_dims=True)
    offsets, mask = _code_bytes(block, blocks, BITS)
    tl.store(encoded + offsets, (words >> (tl.arange(0, 4) * 8)).to(tl.uint8), mask)


# -- decoding ------------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["senders", "message_bytes"], do_not_specialize_on_alignment=["buffer"])
def decode_mean(
    buffer: tl.tensor, table: tl.tensor, messages: tl.tensor, senders: tl.tensor, message_bytes: tl.int64,
    weight: tl.tensor, BITS: tl.constexpr, LEVELS: tl.constexpr,
) -> None:  # fmt: skip
    """Overwrite `BATCH` blocks of a tile per program with `weight` times their sum over the senders.

    The result is bit-exact only if the kernel is compiled without fused multiply-adds.
    """
    tile, rows, columns, stride, quantized, start = _read_table(buffer, table)
    if tl.program_id(1) * BATCH * TILE < rows * columns:
        block = tl.program_id(1) * BATCH + tl.arange(0, BATCH)[:, None]
        encoded = messages + start
        gap = message_bytes // 16 * 16  # unchanged, but now the compiler knows that all messages are aligned
        if not quantized:
            _decode_unquantized(tile, columns, block, encoded, senders, gap, weight)
        elif _is_aligned(tile, columns, stride):
            step = _aligned_stride(stride)
            _decode_tile(_aligned(tile), rows, TILE, step, block, encoded, senders, gap, weight, BITS, LEVELS, True)
        else:
            _decode_tile(tile, rows, columns, stride, block, encoded, senders, gap, weight, BITS, LEVELS, False)


@triton.jit
def _decode_unquantized(
    tile: tl.tensor, count: tl.tensor, block: tl.tensor,
    encoded: tl.tensor, senders: tl.tensor, gap: tl.tensor, weight: tl.tensor,
) -> None:  # fmt: skip
    element = block * TILE + tl.arange(0, TILE)[None, :]
    total = tl.zeros((BATCH, TILE), tl.float32)
    for sender in range(senders):
        total += tl.load((encoded + sender * gap).to(tl.pointer_type(tl.float32)) + element, element < count, 0.0)
    _store_rounded(tile + element, total * weight, element < count)


@triton.jit
def _decode_tile(
    tile: tl.tensor, rows: tl.tensor, columns: tl.tensor, stride: tl.tensor, block: tl.tensor,
    encoded: tl.tensor, senders: tl.tensor, gap: tl.tensor, weight: tl.tensor,
    BITS: tl.constexpr, LEVELS: tl.constexpr, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    row, column = _positions(block, columns, ALIGNED)
    total = tl.zeros((BATCH, TILE), tl.float32)
    if CAN_DISABLE_HOISTING:
        # Hoisting the addresses out of this loop would keep them all in registers, and spill.
        for sender in tl.range(senders, disable_licm=True):
            total += _decode_blocks(encoded + sender * gap, rows, columns, block, row, column, BITS, LEVELS)
    else:
        for sender in range(senders):
            total += _decode_blocks(encoded + sender * gap, rows, columns, block, row, column, BITS, LEVELS)
    _store_rounded(tile + row * stride + column, total * weight, row < rows)


@triton.jit
def _decode_blocks(
    own: tl.tensor, rows: tl.tensor, columns: tl.tensor, block: tl.tensor, row: tl.tensor, column: tl.tensor,
    BITS: tl.constexpr, LEVELS: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Return the values of these blocks in one sender's encoded tile."""
    blocks, seed_field, block_scales, column_scales, row_scales, _ = _fields(own, rows, columns, BITS)
    codes = _load_codes(own, block, blocks, BITS)
    scale_bits = tl.load(block_scales + block, block < blocks, 0).to(tl.int32)
    length = _record_bytes(scale_bits >= 0x8000, scale_bits & 3)
    has_records = tl.max(length) > 0
    index = codes & ((1 << (BITS - 1)) - 1)
    levels = _level(index, LEVELS)
    if has_records:
        levels = tl.where(_in_record(length), _coarse_level(index >> 1, BITS), levels)
    values = _hadamard(tl.where(codes >> (BITS - 1) == 0, levels, -levels)) * _signs(tl.load(seed_field))
    if has_records:
        values = tl.where(_read_records(codes & 1, length), 0.0, values)
    values *= _from_bfloat16_bits(tl.where(length > 0, scale_bits & 0x7FFC, scale_bits))
    values *= _load_scales(column_scales + column, column < columns)
    if columns < TILE:
        values *= _load_scales(row_scales + row, row < rows)
    return values


@triton.jit
def _read_records(record_bits: tl.tensor, length: tl.tensor) -> tl.tensor:
    """Return which elements of each block are zero."""
    element = tl.arange(0, TILE)[None, :]
    zeros = (record_bits != 0) & (length > LONGEST_LIST)
    for entry in range(_longest_list(length)):
        position = tl.sum(tl.where(element >> 3 == entry, record_bits << (element & 7), 0), 1, keep_dims=True)
        zeros |= (element == position) & (entry < length) & (length <= LONGEST_LIST)
    return zeros


@triton.jit
def _load_codes(encoded: tl.tensor, block: tl.tensor, blocks: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    offsets, mask = _code_bytes(block, blocks, BITS)
    words = tl.sum(tl.load(encoded + offsets, mask, 0).to(tl.int32) << (tl.arange(0, 4) * 8), 2, keep_dims=True)
    return tl.reshape((words >> (tl.arange(0, 8) * BITS)) & ((1 << BITS) - 1), (BATCH, TILE))


# -- the exact mean inside a host ----------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["count", "rank", "ranks"], do_not_specialize_on_alignment=["own", "others"])
def mean_in_order(
    own: tl.tensor, others: tl.tensor, count: tl.int64, rank: tl.tensor, ranks: tl.tensor, weight: tl.tensor
) -> None:
    """Overwrite `own` with `weight` times the sum, in rank order, of itself and the rows of `others`."""
    element = tl.program_id(0).to(tl.int64) * (BATCH * TILE) + tl.arange(0, BATCH * TILE)
    total = tl.zeros((BATCH * TILE,), tl.float32)
    for before in range(rank):
        total += tl.load(others + before * count + element, element < count, 0.0).to(tl.float32)
    total += tl.load(own + element, element < count, 0.0).to(tl.float32)
    for after in range(rank, ranks - 1):
        total += tl.load(others + after * count + element, element < count, 0.0).to(tl.float32)
    _store_rounded(own + element, total * weight, element < count)


# -- addresses -----------------------------------------------------------------------------------------------------


@triton.jit
def _read_table(buffer: tl.tensor, table: tl.tensor) -> tuple[tl.tensor, ...]:
    """Return this program's row of the table, with a pointer in place of the offset."""
    entry = table + 6 * tl.program_id(0)
    rows = tl.load(entry + 1).to(tl.int32)
    columns = tl.load(entry + 2).to(tl.int32)
    start = tl.multiple_of(tl.load(entry + 5), 16)
    return buffer + tl.load(entry), rows, columns, tl.load(entry + 3), tl.load(entry + 4) != 0, start


@triton.jit
def _is_aligned(tile: tl.tensor, columns: tl.tensor, stride: tl.tensor) -> tl.tensor:
    return (columns == TILE) & (tile.to(tl.int64) % 16 == 0) & (stride % 8 == 0)


@triton.jit
def _aligned(pointer: tl.tensor) -> tl.tensor:
    """Return an aligned pointer unchanged, as a new value: a hint on the old one would apply to every branch."""
    return tl.multiple_of((pointer.to(tl.int64) & -16).to(pointer.dtype), 16)


@triton.jit
def _aligned_stride(stride: tl.tensor) -> tl.tensor:
    return tl.multiple_of(stride & -8, 8)


@triton.jit
def _fields(encoded: tl.tensor, rows: tl.tensor, columns: tl.tensor, BITS: tl.constexpr) -> tuple[tl.tensor, ...]:
    """Return the number of blocks, and pointers to the seed, the three kinds of scales and the end of a tile.

    A tile with 256 columns sends no row scales. The encoder keeps them in the place of the block scales.
    """
    blocks = tl.cdiv(rows * columns, TILE)
    seed = (encoded + blocks * (TILE * BITS // 8)).to(tl.pointer_type(tl.uint32))
    block_scales = (seed + 1).to(tl.pointer_type(tl.uint16))
    column_scales = block_scales + blocks
    row_scales = block_scales
    end = column_scales + columns
    if columns < TILE:
        row_scales = end
        end += rows
    return blocks, seed, block_scales, column_scales, row_scales, end


@triton.jit
def _positions(block: tl.tensor, columns: tl.tensor, ALIGNED: tl.constexpr) -> tuple[tl.tensor, tl.tensor]:
    """Return the row and the column of each element of these blocks."""
    row = block
    column = tl.arange(0, TILE)[None, :]
    if not ALIGNED:
        element = block * TILE + column
        row = element // columns
        column = element % columns
    return row, column


@triton.jit
def _code_bytes(block: tl.tensor, blocks: tl.tensor, BITS: tl.constexpr) -> tuple[tl.tensor, tl.tensor]:
    """Return the offsets and mask, of shape (blocks, 32, 4), of the `BITS` bytes that hold each group of 8 codes."""
    group = block * (TILE // 8) + tl.arange(0, TILE // 8)[None, :]
    byte = tl.arange(0, 4)[None, None, :]
    return group[:, :, None] * BITS + byte, (block < blocks)[:, :, None] & (byte < BITS)


@triton.jit
def _record_bytes(has_record: tl.tensor, kind: tl.tensor) -> tl.tensor:
    return tl.where(has_record, (tl.full(kind.shape, RECORD_BYTES, tl.int32) >> (8 * kind)) & 0xFF, 0)


@triton.jit
def _in_record(length: tl.tensor) -> tl.tensor:
    """Return which codes of each block hold a bit of its record."""
    return tl.arange(0, TILE)[None, :] < 8 * length


@triton.jit
def _longest_list(length: tl.tensor) -> tl.tensor:
    return tl.max(tl.where(length > LONGEST_LIST, 0, length))


# -- arithmetic ----------------------------------------------------------------------------------------------------


@triton.jit
def _hadamard(blocks: tl.tensor) -> tl.tensor:
    """Apply the unnormalized Walsh-Hadamard transform to each row, on tensor cores: H256 is H16 along two axes.

    It is exact for levels: their sums after the first axis are integers of at most 16 * 127, which float16 holds.
    """
    common = tl.arange(0, 16)[:, None] & tl.arange(0, 16)[None, :]
    parity = (common ^ (common >> 1) ^ (common >> 2) ^ (common >> 3)) & 1
    h16 = (1 - 2 * parity).to(tl.float16)
    for _ in tl.static_range(2):
        product = tl.dot(tl.reshape(blocks.to(tl.float16), (BATCH * 16, 16)), h16)
        blocks = tl.reshape(tl.permute(tl.reshape(product, (BATCH, 16, 16)), (0, 2, 1)), (BATCH, TILE))
    return blocks


@triton.jit
def _level(index: tl.tensor, LEVELS: tl.constexpr) -> tl.tensor:
    return ((tl.full(index.shape, LEVELS, tl.int64) >> (8 * index)).to(tl.int32) & 0xFF).to(tl.float32)


@triton.jit
def _coarse_level(index: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    return _level(index + ((1 << (BITS - 2)) - 1), COARSE_LEVELS)


@triton.jit
def _hash(words: tl.tensor) -> tl.tensor:
    words = (words ^ (words >> 16)) * 0x7FEB352D
    words = (words ^ (words >> 15)) * 0x846CA68B
    return words ^ (words >> 16)


@triton.jit
def _signs(seed: tl.tensor) -> tl.tensor:
    positions = tl.arange(0, TILE)[None, :].to(tl.uint32)
    return tl.where(_hash(seed + positions * GOLDEN) >> 31 == 0, 1.0, -1.0)


@triton.jit
def _reciprocal(scales: tl.tensor) -> tl.tensor:
    return tl.where(scales < TINY, 0.0, 1.0 / scales)


@triton.jit
def _scale_bits(scales: tl.tensor) -> tl.tensor:
    return _bfloat16_bits(tl.where(scales < TINY, 0.0, scales))


@triton.jit
def _load_scales(pointers: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return _from_bfloat16_bits(tl.load(pointers, mask, 0))


@triton.jit
def _store_rounded(pointers: tl.tensor, values: tl.tensor, mask: tl.tensor) -> None:
    if pointers.dtype.element_ty == tl.bfloat16:
        tl.store(pointers, _bfloat16_bits(values).to(tl.bfloat16, bitcast=True), mask)
    else:
        tl.store(pointers, values, mask)


@triton.jit
def _bfloat16_bits(values: tl.tensor) -> tl.tensor:
    """Round to nearest even with integers. A cast would truncate in Triton's interpreter, which the tests use."""
    words = values.to(tl.uint32, bitcast=True)
    rounded = (words + 0x7FFF + ((words >> 16) & 1)) >> 16
    return tl.where((words & 0x7FFFFFFF) > 0x7F800000, 0x7FC0, rounded).to(tl.uint16)


@triton.jit
def _from_bfloat16_bits(bits: tl.tensor) -> tl.tensor:
    return (bits.to(tl.uint32) << 16).to(tl.float32, bitcast=True)
