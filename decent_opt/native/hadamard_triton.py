"""The Triton kernels of the quantized all-reduce. `compression/hadamard_reference.py` defines the format and the steps.

Programs (i, ...) work on the tile in row i of a table; see `MessageLayout.table`. Tiles that have 256 columns and
aligned rows take a path with vector loads and without divisions. The others are decoded one block at a time, because
a kernel gets the registers of its hungriest path. Only that general path handles an inf or NaN, and the other one
leaves such tiles to it.

Instructions limit these kernels, not memory. A program of `quantize` or `decode_mean` is therefore one warp, which
needs no barriers, and sees a block as 32 *words* of 8 elements. A word's codes fit one integer, and records of zeros
cost a few instructions per word instead of per element. Tensors then have the shape (blocks, words, elements), with a
size of 1 where a value is shared. `LEVELS` holds one level per byte, and `COARSE` each coarse level twice.
"""

from __future__ import annotations

import triton
import triton.language as tl

TILE = tl.constexpr(256)  # rows and columns of a full tile, and elements of a Hadamard block
WORDS = tl.constexpr(32)  # of a block
ROWS = tl.constexpr(32)  # that `write_scales` holds in registers
STRIP = tl.constexpr(64)  # columns that it loads together
BATCH = tl.constexpr(4)  # blocks that a warp of `decode_mean` holds in registers
TINY = tl.constexpr(2.0**-100)
UNIT = tl.constexpr(46.5)
SPARSE = tl.constexpr(64)
GOLDEN = tl.constexpr(0x9E3779B9)
RECORD_BYTES = tl.constexpr(0x20_08_02_01)  # the length of each kind of record of zeros, one per byte
LONGEST_LIST = tl.constexpr(8)  # a longer record is a mask
INFINITY_BITS = tl.constexpr(0x7F800000)
NAMED_VALUES = tl.constexpr(0x7FC0_FF80_7F80_0000)  # 0, inf, -inf and NaN in bfloat16


# -- encoding: the scales ------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["sender"], do_not_specialize_on_alignment=["buffer"])
def write_scales(
    buffer: tl.tensor, table: tl.tensor, message: tl.tensor, sender: tl.tensor, BITS: tl.constexpr
) -> None:
    """Run step 1 for one tile per program, and leave its scales and its seed in the message for `quantize`."""
    tile, rows, columns, stride, quantized, start = _read_table(buffer, table)
    if quantized:
        encoded = message + start
        is_general = ~_is_aligned(tile, columns, stride)
        if not is_general:
            is_general = _write_scales(
                _aligned(tile), rows, TILE, _aligned_stride(stride), encoded, sender, BITS, False
            )
        if is_general:
            tl.debug_barrier()  # Other threads may have written the same scales above.
            _write_scales(tile, rows, columns, stride, encoded, sender, BITS, True)


@triton.jit
def _write_scales(
    tile: tl.tensor, rows: tl.tensor, columns: tl.tensor, stride: tl.tensor, encoded: tl.tensor, sender: tl.tensor,
    BITS: tl.constexpr, IS_GENERAL: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Return whether the tile has an inf or NaN, with which the scales are right only if `IS_GENERAL`.

    A tile does not fit in registers, so it is read twice. Tensors have the shape (strips, rows, columns).
    """
    _, seed, _, column_scales, row_scales, end = _fields(encoded, rows, columns, BITS)
    hashes = tl.zeros((1, ROWS, 1), tl.uint32)
    is_finite = tl.full((1, ROWS, 1), True, tl.int1)
    nonzeros = tl.zeros((TILE // STRIP, ROWS, STRIP), tl.float32)
    squares = tl.zeros((TILE // STRIP, ROWS, STRIP), tl.float32)
    for first in range(0, rows, ROWS):
        row = first + tl.arange(0, ROWS)[None, :, None]
        values = _load_strips(tile, first, rows, columns, stride)
        row_max = _row_max(values)
        is_finite &= _is_finite(row_max)
        if IS_GENERAL:
            values = tl.where(_is_finite(values), values, 0.0)
            row_max = _row_max(values)
        hashes += tl.where(row < rows, _hash(row_max.to(tl.uint32, bitcast=True) + row.to(tl.uint32)), 0)
        bounded = values * _reciprocal(row_max)
        squares += bounded * bounded
        nonzeros += (values != 0).to(tl.float32)
    has_nonfinite = tl.max((~is_finite).to(tl.uint32))
    tl.store(seed, (_hash(tl.sum(hashes) + sender.to(tl.uint32) * GOLDEN) >> 1) | (has_nonfinite << 31))
    column_counts = tl.maximum(tl.sum(nonzeros, 1, keep_dims=True), 1.0)
    column_factors = _reciprocal(tl.sqrt(tl.sum(squares, 1, keep_dims=True) / column_counts))

    squares = tl.zeros((TILE // STRIP, ROWS, STRIP), tl.float32)
    for first in range(0, rows, ROWS):
        row = first + tl.arange(0, ROWS)[None, :, None]
        values = _load_strips(tile, first, rows, columns, stride)
        if IS_GENERAL:
            values = tl.where(_is_finite(values), values, 0.0)
        row_max = _row_max(values)
        balanced = values * _reciprocal(row_max) * column_factors
        row_counts = tl.maximum(_row_sum((values != 0).to(tl.float32)), 1.0)
        row_scale = _scale_bits(row_max * tl.sqrt(_row_sum(balanced * balanced) / row_counts))
        tl.store(row_scales + row, row_scale, row < rows)
        scaled = values * _reciprocal(_from_bfloat16_bits(row_scale))
        squares += scaled * scaled
    column = tl.arange(0, TILE // STRIP)[:, None, None] * STRIP + tl.arange(0, STRIP)[None, None, :]
    column_scale = _scale_bits(tl.sqrt(tl.sum(squares, 1, keep_dims=True) / column_counts))
    tl.store(column_scales + column, column_scale, column < columns)

    # Padding must not leak the contents of memory to the network.
    padding = tl.arange(0, 8)
    tl.store(end + padding, 0, 2 * padding < (-end.to(tl.int64) & 15))
    return has_nonfinite != 0


@triton.jit
def _load_strips(
    tile: tl.tensor, first: tl.tensor, rows: tl.tensor, columns: tl.tensor, stride: tl.tensor
) -> tl.tensor:
    """Load `ROWS` rows as strips on top of each other. Triton then keeps each row in one warp, and needs no barrier."""
    line = tl.arange(0, TILE // STRIP * ROWS)[:, None]
    row = first + line % ROWS
    column = line // ROWS * STRIP + tl.arange(0, STRIP)[None, :]
    values = tl.load(tile + row * stride + column, (row < rows) & (column < columns), 0.0)
    return tl.reshape(values.to(tl.float32), (TILE // STRIP, ROWS, STRIP))


@triton.jit
def _row_max(strips: tl.tensor) -> tl.tensor:
    """Compare magnitudes as integers, because the maximum of floats would drop a NaN."""
    magnitudes = strips.to(tl.int32, bitcast=True) & 0x7FFFFFFF
    return tl.max(tl.max(magnitudes, 0, keep_dims=True), 2, keep_dims=True).to(tl.float32, bitcast=True)


@triton.jit
def _row_sum(strips: tl.tensor) -> tl.tensor:
    return tl.sum(tl.sum(strips, 0, keep_dims=True), 2, keep_dims=True)


# -- encoding: the codes -------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize_on_alignment=["buffer"])
def quantize(
    buffer: tl.tensor, table: tl.tensor, message: tl.tensor,
    BITS: tl.constexpr, LEVELS: tl.constexpr, COARSE: tl.constexpr, SPAN: tl.constexpr,
) -> None:  # fmt: skip
    """Run steps 2 to 5 for `SPAN` blocks of a tile per program."""
    tile, rows, columns, stride, quantized, start = _read_table(buffer, table)
    encoded = message + start
    blocks, seed_field, _, column_scales, row_scales, _ = _fields(encoded, rows, columns, BITS)
    begin = tl.program_id(1) * SPAN
    end = tl.minimum(begin + SPAN, blocks)
    if not quantized:
        for first in range(begin, end, 2):
            _copy_unquantized(tile, columns, first, encoded)
    elif _is_aligned(tile, columns, stride) & ~_has_nonfinite(tl.load(seed_field)):
        aligned_column = _word_order(4)
        scales = _load_scales(column_scales + aligned_column, aligned_column < TILE)
        factors = _as_words(_reciprocal(scales) * _signs(tl.load(seed_field), aligned_column), 4)
        has_scale = _mask(factors != 0)
        for first in range(begin, end):
            offsets = first * _aligned_stride(stride) + aligned_column
            vectors = _aligned(tile) + tl.max_contiguous(tl.multiple_of(offsets, 4), 4)
            values = _as_words(tl.load(vectors).to(tl.float32), 4)
            block = first + tl.arange(0, 1)[:, None, None]
            row_factors = _reciprocal(_load_scales(row_scales + block, block < rows))
            scaled = values * row_factors * factors
            zeros = tl.where(row_factors != 0, _mask(scaled == 0) & has_scale, 0)
            _quantize_blocks(scaled, zeros, 0, first, rows, TILE, encoded, BITS, LEVELS, COARSE)
    else:
        for first in range(begin, end):
            _quantize_general(tile, rows, columns, stride, first, encoded, BITS, LEVELS, COARSE)


@triton.jit
def _copy_unquantized(tile: tl.tensor, count: tl.tensor, first: tl.tensor, encoded: tl.tensor) -> None:
    element = tl.arange(0, 2 * TILE) + first * TILE
    values = tl.load(tile + element, element < count, 0.0).to(tl.float32)
    tl.store(encoded.to(tl.pointer_type(tl.float32)) + element, values, element < tl.cdiv(count, 4) * 4)


@triton.jit
def _quantize_general(
    tile: tl.tensor, rows: tl.tensor, columns: tl.tensor, stride: tl.tensor, block: tl.tensor, encoded: tl.tensor,
    BITS: tl.constexpr, LEVELS: tl.constexpr, COARSE: tl.constexpr,
) -> None:  # fmt: skip
    _, seed, _, column_scales, row_scales, _ = _fields(encoded, rows, columns, BITS)
    element = _word_order(1)
    row, column = _positions(element + block * TILE, columns)
    row_factors = _reciprocal(_load_scales(row_scales + row, row < rows))
    factors = _reciprocal(_load_scales(column_scales + column, column < columns)) * _signs(tl.load(seed), element)
    values = tl.load(tile + row * stride + column, row < rows, 0.0).to(tl.float32)
    scaled = tl.where(_is_finite(values), values, 0.0) * row_factors * factors
    is_named = (scaled == 0) & (row_factors != 0) & (factors != 0)
    named_value = 0
    if _has_nonfinite(tl.load(seed)):
        is_positive = tl.max((~_is_finite(values) & ~(values < 0)).to(tl.int32))
        is_negative = tl.max((~_is_finite(values) & ~(values > 0)).to(tl.int32))
        named_value = is_positive + 2 * is_negative
        is_named = tl.where(named_value > 0, ~_is_finite(values), is_named)
    zeros = _mask(_as_words(is_named, 1))
    _quantize_blocks(_as_words(scaled, 1), zeros, named_value, block, rows, columns, encoded, BITS, LEVELS, COARSE)


@triton.jit
def _quantize_blocks(
    scaled: tl.tensor, zeros: tl.tensor, named_value: tl.tensor, first: tl.tensor, rows: tl.tensor, columns: tl.tensor,
    encoded: tl.tensor, BITS: tl.constexpr, LEVELS: tl.constexpr, COARSE: tl.constexpr,
) -> None:  # fmt: skip
    """Write the codes and scales of blocks, given their values with scales and signs, and each word's mask of zeros."""
    blocks, seed, block_scales, _, row_scales, _ = _fields(encoded, rows, columns, BITS)
    block = first + tl.arange(0, scaled.shape[0])[:, None, None]
    count = tl.sum(_count_bits(zeros), 1, keep_dims=True)
    if tl.max(count) > LONGEST_LIST:
        scaled = tl.where((count > LONGEST_LIST) & (scaled == 0), _filling(scaled, tl.load(seed)), scaled)
    kind = (count > 1).to(tl.int32) + (count > 2).to(tl.int32) + (count > LONGEST_LIST).to(tl.int32)
    in_record = _words() < _record_bytes(count > 0, kind)
    records = _write_records(zeros, count)

    # 2.
    z = _hadamard(scaled)

    # 3.
    energy = _block_sum(z * z)
    size = tl.abs(z)
    index = _nearest_level(size * (UNIT * _reciprocal(tl.sqrt(energy / TILE))), in_record, BITS, LEVELS, COARSE)
    codes = index | (z.to(tl.uint32, bitcast=True) >> 31 << (BITS - 1)).to(tl.int32)
    words = tl.sum(codes << (_places() * BITS), 2, keep_dims=True)

    # 5.
    words = tl.where(in_record, (words & ~_repeated(1, BITS, 8)) | _spread(records, BITS), words)
    _store_words(encoded, first, blocks, tl.reshape(words, (words.numel,)), BITS)

    # 4.
    block_scale = energy * _reciprocal(_block_sum(size * _level(index, in_record, LEVELS, COARSE))) / TILE
    if columns == TILE:
        block_scale *= _load_scales(row_scales + block, block < blocks)
        tl.debug_barrier()  # the block scales overwrite the row scales
    dropped = tl.where(_has_nonfinite(tl.load(seed)), 0xFFFFF, 0x3FFFF)
    shortened = ((block_scale.to(tl.int32, bitcast=True) + (tl.load(seed).to(tl.int32) & dropped)) & ~dropped) >> 16
    marked = (shortened | (4 * named_value) | kind | 0x8000).to(tl.uint16)
    tl.store(block_scales + block, tl.where(count > 0, marked, _bfloat16_bits(block_scale)), block < blocks)


@triton.jit
def _filling(blocks: tl.tensor, seed: tl.tensor) -> tl.tensor:
    """Return the values for each block's zeros that raise its energy to about that of `SPARSE` of its nonzeros."""
    counts = tl.clamp(_block_sum((blocks != 0).to(tl.float32)), 1.0, 1.0 * SPARSE)
    element = 8 * _words() + _places()
    ramp = (0.5 + element.to(tl.float32) / TILE) * _signs(seed, element)
    return tl.sqrt(_block_sum(blocks * blocks) / counts * (SPARSE - counts) / (TILE - counts)) * ramp


@triton.jit
def _nearest_level(
    sizes: tl.tensor, in_record: tl.tensor, BITS: tl.constexpr, LEVELS: tl.constexpr, COARSE: tl.constexpr
) -> tl.tensor:
    index = tl.zeros(sizes.shape, tl.float32)
    for low in tl.static_range((1 << (BITS - 1)) - 1):
        index += (sizes > tl.where(in_record, _midpoint(COARSE, low), _midpoint(LEVELS, low))).to(tl.float32)
    return _to_byte(index)


@triton.jit
def _midpoint(LEVELS: tl.constexpr, low: tl.constexpr) -> tl.tensor:
    return (((LEVELS >> (8 * low)) & 0xFF) + ((LEVELS >> (8 * low + 8)) & 0xFF)) / 2


@triton.jit
def _write_records(zeros: tl.tensor, count: tl.tensor) -> tl.tensor:
    """Return each word's byte of its block's record, given its mask of zeros. Bytes after a record are arbitrary."""
    records = zeros
    for entry in range(_longest_list(count)):
        lowest = zeros & -zeros
        place = (lowest.to(tl.float32).to(tl.int32, bitcast=True) >> 23) - 127
        position = tl.min(tl.where(zeros != 0, 8 * _words() + place, TILE), 1, keep_dims=True)
        zeros = tl.where(position >> 3 == _words(), zeros ^ lowest, zeros)
        records = tl.where((_words() >= entry) & (entry < count) & (count <= LONGEST_LIST), position, records)
    return records


@triton.jit
def _store_words(encoded: tl.tensor, first: tl.tensor, blocks: tl.tensor, words: tl.tensor, BITS: tl.constexpr) -> None:
    word = tl.arange(0, words.numel) + first * WORDS
    if BITS == 4:
        tl.store(encoded.to(tl.pointer_type(tl.int32)) + word, words, word < blocks * WORDS)
    else:
        for byte in tl.static_range(BITS):
            tl.store(encoded + word * BITS + byte, (words >> (8 * byte)).to(tl.uint8), word < blocks * WORDS)


# -- decoding ------------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["senders", "message_bytes"], do_not_specialize_on_alignment=["buffer"])
def decode_mean(
    buffer: tl.tensor, table: tl.tensor, messages: tl.tensor, senders: tl.tensor, message_bytes: tl.int64,
    weight: tl.tensor, BITS: tl.constexpr, LEVELS: tl.constexpr, COARSE: tl.constexpr,
) -> None:  # fmt: skip
    """Overwrite `BATCH` blocks of a tile per program with `weight` times their sum over the senders.

    The result is bit-exact only if the kernel is compiled without fused multiply-adds.
    """
    tile, rows, columns, stride, quantized, start = _read_table(buffer, table)
    first = tl.program_id(1) * BATCH
    encoded = messages + start
    gap = message_bytes // 16 * 16  # unchanged, but now the compiler knows that all messages are aligned
    if first * TILE < rows * columns:
        if not quantized:
            for block in range(first, first + BATCH):
                _decode_unquantized(tile, columns, block, encoded, senders, gap, weight)
        elif _is_aligned(tile, columns, stride) & ~_any_has_nonfinite(encoded, rows, columns, senders, gap, BITS):
            step = _aligned_stride(stride)
            _decode(_aligned(tile), rows, TILE, step, first, encoded, senders, gap, weight, BITS, LEVELS, COARSE, BATCH)
        else:
            for block in range(first, first + BATCH):
                _decode(tile, rows, columns, stride, block, encoded, senders, gap, weight, BITS, LEVELS, COARSE, 1)


@triton.jit
def _any_has_nonfinite(
    encoded: tl.tensor, rows: tl.tensor, columns: tl.tensor, senders: tl.tensor, gap: tl.tensor, BITS: tl.constexpr
) -> tl.tensor:
    seeds = tl.load(_fields(encoded, rows, columns, BITS)[1])
    for sender in range(1, senders):
        seeds |= tl.load(_fields(encoded + sender * gap, rows, columns, BITS)[1])
    return _has_nonfinite(seeds)


@triton.jit
def _decode_unquantized(
    tile: tl.tensor, count: tl.tensor, block: tl.tensor,
    encoded: tl.tensor, senders: tl.tensor, gap: tl.tensor, weight: tl.tensor,
) -> None:  # fmt: skip
    element = tl.arange(0, TILE) + block * TILE
    total = tl.zeros((TILE,), tl.float32)
    for sender in range(senders):
        total += tl.load((encoded + sender * gap).to(tl.pointer_type(tl.float32)) + element, element < count, 0.0)
    _store_rounded(tile + element, total * weight, element < count)


@triton.jit
def _decode(
    tile: tl.tensor, rows: tl.tensor, columns: tl.tensor, stride: tl.tensor, first: tl.tensor,
    encoded: tl.tensor, senders: tl.tensor, gap: tl.tensor, weight: tl.tensor,
    BITS: tl.constexpr, LEVELS: tl.constexpr, COARSE: tl.constexpr, COUNT: tl.constexpr,
) -> None:  # fmt: skip
    """Decode `COUNT` blocks. If there are several, each must be a row, and finite."""
    element = tl.arange(0, TILE)[None, :]
    row = first + tl.arange(0, COUNT)[:, None]
    column = element
    if COUNT == 1:
        row, column = _positions(row * TILE + element, columns)
    total = tl.zeros((COUNT, TILE), tl.float32)
    for sender in range(senders):
        own = encoded + sender * gap
        blocks, seed_field, block_scales, column_scales, row_scales, _ = _fields(own, rows, columns, BITS)
        seed = tl.load(seed_field)
        has_nonfinite = _has_nonfinite(seed) if COUNT == 1 else False
        unscaled = _decode_blocks(own, block_scales, has_nonfinite, first, blocks, BITS, LEVELS, COARSE, COUNT)
        unscaled = tl.reshape(unscaled, total.shape)
        values = unscaled * (_load_scales(column_scales + column, column < columns) * _signs(seed, element))
        if columns < TILE:
            values *= _load_scales(row_scales + row, row < rows)
        if COUNT == 1:
            values = tl.where(_is_finite(unscaled), values, unscaled)
        total += values
    _store_rounded(tile + row * stride + column, total * weight, row < rows)


@triton.jit
def _decode_blocks(
    encoded: tl.tensor, block_scales: tl.tensor, has_nonfinite: tl.tensor, first: tl.tensor, blocks: tl.tensor,
    BITS: tl.constexpr, LEVELS: tl.constexpr, COARSE: tl.constexpr, COUNT: tl.constexpr,
) -> tl.tensor:  # fmt: skip
    """Return one sender's blocks, still without their signs and their row and column scales."""
    words = tl.reshape(_load_words(encoded, first, blocks, BITS, COUNT), (COUNT, WORDS, 1))
    block = first + tl.arange(0, COUNT)[:, None, None]
    scale_bits = tl.load(block_scales + block, block < blocks, 0).to(tl.int32)
    length = _record_bytes(scale_bits >= 0x8000, scale_bits & 3)
    codes = words >> (_places() * BITS)
    levels = _level(codes & ((1 << (BITS - 1)) - 1), _words() < length, LEVELS, COARSE)
    signed = levels.to(tl.int32, bitcast=True) | (codes >> (BITS - 1) << 31)
    values = _hadamard(signed.to(tl.float32, bitcast=True))
    is_named = _read_records(_gathered(words, BITS), length) & (1 << _places()) != 0
    named_value = tl.where(has_nonfinite, (scale_bits >> 2) & 3, 0)
    scale = _from_bfloat16_bits(tl.where(length > 0, (scale_bits & 0x7FFC) - 4 * named_value, scale_bits))
    named_bits = (tl.full((), NAMED_VALUES, tl.int64) >> (16 * named_value)) & 0xFFFF
    return tl.where(is_named, _from_bfloat16_bits(named_bits), values * scale)


@triton.jit
def _read_records(records: tl.tensor, length: tl.tensor) -> tl.tensor:
    """Return each word's mask of zeros, given its byte of the block's record."""
    zeros = tl.where(length > LONGEST_LIST, records, 0)
    for entry in range(_longest_list(length)):
        position = tl.sum(tl.where(_words() == entry, records, 0), 1, keep_dims=True)
        is_listed = (position >> 3 == _words()) & (entry < length) & (length <= LONGEST_LIST)
        zeros |= tl.where(is_listed, 1 << (position & 7), 0)
    return zeros


@triton.jit
def _load_words(
    encoded: tl.tensor, first: tl.tensor, blocks: tl.tensor, BITS: tl.constexpr, COUNT: tl.constexpr
) -> tl.tensor:
    word = tl.arange(0, COUNT * WORDS) + first * WORDS
    if BITS == 4:
        words = tl.load(encoded.to(tl.pointer_type(tl.int32)) + word, word < blocks * WORDS, 0)
    else:
        words = tl.zeros(word.shape, tl.int32)
        for byte in tl.static_range(BITS):
            words |= tl.load(encoded + word * BITS + byte, word < blocks * WORDS, 0).to(tl.int32) << (8 * byte)
    return words


# -- the exact mean inside a host ----------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["count", "rank", "ranks"], do_not_specialize_on_alignment=["own", "others"])
def mean_in_order(
    own: tl.tensor, others: tl.tensor, count: tl.int64, rank: tl.tensor, ranks: tl.tensor, weight: tl.tensor,
    BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Overwrite `own` with `weight` times the sum, in rank order, of itself and the rows of `others`."""
    element = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    total = tl.zeros((BLOCK,), tl.float32)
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
def _positions(element: tl.tensor, columns: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the row and the column of elements of a tile. A float's division is exact here, and far cheaper."""
    row = ((element.to(tl.float32) + 0.5) * (1.0 / columns)).to(tl.int32)
    return row, element - row * columns


@triton.jit
def _word_order(VECTOR: tl.constexpr) -> tl.tensor:
    """Return a block's elements in an order that gives a whole word to each thread.

    Triton deals out a flat tensor to the threads of a warp in turn, `VECTOR` elements at a time.
    """
    index = tl.arange(0, TILE)
    turn = index // (WORDS * VECTOR)
    return 8 * (index // VECTOR % WORDS) + turn * VECTOR + index % VECTOR


@triton.jit
def _as_words(values: tl.tensor, VECTOR: tl.constexpr) -> tl.tensor:
    """Arrange a block that is in `_word_order` as (1, words, elements). No data moves."""
    return tl.reshape(tl.permute(tl.reshape(values, (8 // VECTOR, WORDS, VECTOR)), (1, 0, 2)), (1, WORDS, 8))


@triton.jit
def _words() -> tl.tensor:
    """Return the place of each word in its block."""
    return tl.arange(0, WORDS)[None, :, None]


@triton.jit
def _places() -> tl.tensor:
    """Return the place of each element in its word."""
    return tl.arange(0, 8)[None, None, :]


# -- records of zeros ----------------------------------------------------------------------------------------------


@triton.jit
def _record_bytes(has_record: tl.tensor, kind: tl.tensor) -> tl.tensor:
    return tl.where(has_record, (tl.full(kind.shape, RECORD_BYTES, tl.int32) >> (8 * kind)) & 0xFF, 0)


@triton.jit
def _longest_list(length: tl.tensor) -> tl.tensor:
    return tl.max(tl.where(length > LONGEST_LIST, 0, length))


@triton.jit
def _mask(flags: tl.tensor) -> tl.tensor:
    """Return each word's flags as the bits of a byte."""
    return _to_byte(tl.sum(flags.to(tl.float32) * (1 << _places()).to(tl.float32), 2, keep_dims=True))


@triton.jit
def _count_bits(byte: tl.tensor) -> tl.tensor:
    """The first product gives each bit a nibble, and the second adds up the nibbles."""
    return ((((byte.to(tl.uint32) * 0x08040201) >> 3) & 0x11111111) * 0x11111111 >> 28).to(tl.int32)


@triton.jit
def _spread(byte: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    """Move the bits of a byte to the lowest bits of a word's codes."""
    halves = (byte | (byte << (4 * (BITS - 1)))) & _repeated(0xF, 4 * BITS, 2)
    quarters = (halves | (halves << (2 * (BITS - 1)))) & _repeated(3, 2 * BITS, 4)
    return (quarters | (quarters << (BITS - 1))) & _repeated(1, BITS, 8)


@triton.jit
def _gathered(words: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    """Return the byte that `_spread` has put into a word."""
    bits = words & _repeated(1, BITS, 8)
    quarters = (bits | (bits >> (BITS - 1))) & _repeated(3, 2 * BITS, 4)
    halves = (quarters | (quarters >> (2 * (BITS - 1)))) & _repeated(0xF, 4 * BITS, 2)
    return (halves | (halves >> (4 * (BITS - 1)))) & 0xFF


@triton.jit
def _repeated(field: tl.constexpr, width: tl.constexpr, count: tl.constexpr) -> tl.tensor:
    return field * ((1 << (width * count)) - 1) // ((1 << width) - 1)


# -- arithmetic ----------------------------------------------------------------------------------------------------


@triton.jit
def _hadamard(blocks: tl.tensor) -> tl.tensor:
    """Apply the unnormalized Walsh-Hadamard transform to each block. It is exact for levels.

    Each stage turns pairs (a, b) into (a + b, a + b - 2 b). As a sum, that takes one shuffle if two threads have them.
    """
    for stage in tl.static_range(8):
        pairs = tl.reshape(blocks, (blocks.numel >> (stage + 1), 2, 1 << stage))
        sums = tl.sum(pairs, 1, keep_dims=True)
        is_first = tl.arange(0, 2)[None, :, None] == 0
        blocks = tl.reshape(tl.where(is_first, sums, tl.fma(pairs, -2.0, sums)), blocks.shape)
    return blocks


@triton.jit
def _block_sum(values: tl.tensor) -> tl.tensor:
    return tl.sum(tl.sum(values, 2, keep_dims=True), 1, keep_dims=True)


@triton.jit
def _level(index: tl.tensor, in_record: tl.tensor, LEVELS: tl.constexpr, COARSE: tl.constexpr) -> tl.tensor:
    levels = tl.where(in_record, tl.full((), COARSE, tl.int64), tl.full((), LEVELS, tl.int64))
    return ((levels >> (8 * index)).to(tl.int32) & 0xFF).to(tl.float32)


@triton.jit
def _to_byte(values: tl.tensor) -> tl.tensor:
    """Convert whole numbers below 256 to int32. A GPU runs a real conversion at an eighth of the rate of additions."""
    return (values + 2.0**23).to(tl.int32, bitcast=True) & 0xFF


@triton.jit
def _hash(words: tl.tensor) -> tl.tensor:
    words = (words ^ (words >> 16)) * 0x7FEB352D
    words = (words ^ (words >> 15)) * 0x846CA68B
    return words ^ (words >> 16)


@triton.jit
def _signs(seed: tl.tensor, element: tl.tensor) -> tl.tensor:
    return tl.where(_hash(seed + element.to(tl.uint32) * GOLDEN) >> 31 == 0, 1.0, -1.0)


@triton.jit
def _is_finite(values: tl.tensor) -> tl.tensor:
    return (values.to(tl.int32, bitcast=True) & 0x7FFFFFFF) < INFINITY_BITS


@triton.jit
def _has_nonfinite(seed: tl.tensor) -> tl.tensor:
    return seed >> 31 != 0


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
