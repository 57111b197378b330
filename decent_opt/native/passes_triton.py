"""The Triton kernels of `sparse` for replicas. `sparse/passes_reference.py` defines what they do.

`table` has the rows of `Group.table` for `count` matrices, followed by the `_Starts` of `passes_gpu.py`. The gradients
have the dtype of `like`. Factors are transposed, (rank, length), and padded with zeros to `RANK` rows. Matrices whose
rows are aligned to four elements take a path with vector loads (`ALIGNED`). Four, not eight, gives float32 and bfloat16
tiles the same layout in registers.
Loops begin at 0, because Triton 3.9 can lose the alignment of addresses that depend on a computed lower bound.

Where a result needs several programs, each counts itself in when it is done, and the last one combines their parts in
a fixed order. No program waits for another, and no float is added atomically.
"""

from __future__ import annotations

import triton
import triton.language as tl

from decent_opt.native import passes_table

RANK = tl.constexpr(passes_table.MAX_RANK)
GRAMS = tl.constexpr(passes_table.GRAMS)
RIDGE = tl.constexpr(passes_table.RIDGE)
COUNTS = tl.constexpr(passes_table.COUNTS)
HASH_MASK = tl.constexpr(passes_table.HASH_MASK)
HASH_FACTOR = tl.constexpr(passes_table.HASH_FACTOR)
IS_INTERPRETED = tl.constexpr(triton.knobs.runtime.interpret)

# The fields of a row of the table, the lists of `_Starts`, and a matrix's counters.
HEIGHT, WIDTH, SKETCH, RIGHT, FACTORS, USED_RANK, SLICES, LATEST = map(tl.constexpr, range(8))
GRADIENT, BASIS, CARRY, LATE, FIELDS = map(tl.constexpr, range(8, 13))
SKETCH_STARTS, PROJECT_STARTS, DELIVER_STARTS, COUNTER_STARTS, PARTIAL_STARTS = map(tl.constexpr, range(5))
DONE, NONZEROS, USED_ROWS, FULL_ROWS, HASH, BY_COLUMN = map(tl.constexpr, range(6))


# -- the first pass ------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["count"], do_not_specialize_on_alignment=["like", "loss_scale"])
def sketch(
    table: tl.tensor, count: tl.tensor, like: tl.tensor, loss_scale: tl.tensor,
    sketches: tl.tensor, counts: tl.tensor, counters: tl.tensor, ROWS: tl.constexpr, COLUMNS: tl.constexpr,
) -> None:  # fmt: skip
    """Read `ROWS` whole rows of a gradient per program. The last program of a matrix writes its counts."""
    index, program = _find(_starts(table, count, SKETCH_STARTS), count, tl.program_id(0))
    entry = table + FIELDS * index
    rows, columns, _ = _shape(entry)
    gradient = tl.load(entry + GRADIENT).to(like.dtype)
    sketches += tl.load(entry + SKETCH)
    counters += tl.load(_starts(table, count, COUNTER_STARTS) + index)
    factor = 1.0 / tl.load(loss_scale)
    first = program * ROWS

    if _is_aligned(gradient, columns):
        _sketch_rows(entry, gradient, factor, first, sketches, counters, ROWS, COLUMNS, True)
    else:
        _sketch_rows(entry, gradient, factor, first, sketches, counters, ROWS, COLUMNS // 4, False)
    if _is_last(counters + DONE, tl.cdiv(rows, ROWS)):
        _write_counts(counts + COUNTS * index, counters, columns, COLUMNS)


@triton.jit
def _sketch_rows(
    entry: tl.tensor, gradient: tl.tensor, factor: tl.tensor, first: tl.tensor,
    sketch: tl.tensor, counters: tl.tensor, ROWS: tl.constexpr, COLUMNS: tl.constexpr, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    rows, columns, rank = _shape(entry)
    gradient, columns = _with_hints(gradient, columns, ALIGNED)
    basis = _aligned(tl.load(entry + BASIS).to(tl.pointer_type(tl.float32)))
    row = first + tl.arange(0, ROWS)

    GROUP: tl.constexpr = 4 if ALIGNED else 1  # the columns of a thread
    sums0 = tl.zeros((ROWS, COLUMNS // GROUP), tl.float32)
    sums1, sums2, sums3 = sums0, sums0, sums0
    nonzeros = tl.zeros((ROWS, COLUMNS // GROUP), tl.int32)
    for start in range(0, columns, COLUMNS):
        column = start + tl.arange(0, COLUMNS)[None, :]
        values = _load(gradient + (row[:, None] * columns + column), (row[:, None] < rows) & (column < columns))
        basis0, basis1, basis2, basis3 = _load_factor(basis, column, columns, RANK)
        sums0 += _sum_groups(values * basis0, GROUP)
        sums1 += _sum_groups(values * basis1, GROUP)
        sums2 += _sum_groups(values * basis2, GROUP)
        sums3 += _sum_groups(values * basis3, GROUP)
        nonzeros += _sum_groups((values != 0).to(tl.int32), GROUP)
    _store(sketch + row, tl.sum(sums0, 1) * factor, row < rows)
    _store(sketch + rows + row, tl.sum(sums1, 1) * factor, _only_if(rank > 1, row < rows))
    _store(sketch + 2 * rows + row, tl.sum(sums2, 1) * factor, _only_if(rank > 2, row < rows))
    _store(sketch + 3 * rows + row, tl.sum(sums3, 1) * factor, _only_if(rank > 3, row < rows))

    by_row = tl.sum(nonzeros, 1)
    weights = (((row.to(tl.int64) * HASH_FACTOR) ^ (row >> 3)) & HASH_MASK) | 1
    tl.atomic_add(counters + NONZEROS, tl.sum(by_row), sem="relaxed")
    tl.atomic_add(counters + USED_ROWS, tl.sum((by_row > 0).to(tl.int32)), sem="relaxed")
    tl.atomic_add(counters + HASH, (tl.sum(by_row * weights) & HASH_MASK).to(tl.int32), sem="relaxed")
    most = tl.max(by_row)
    if most == columns:  # One full row shows that all columns are used.
        tl.store(counters + FULL_ROWS, 1)
    elif most > 0:
        for start in range(0, columns, COLUMNS):
            column = start + tl.arange(0, COLUMNS)[None, :]
            values = _load(gradient + row[:, None] * columns + column, (row[:, None] < rows) & (column < columns))
            is_used = tl.max((values != 0).to(tl.int32), 0, keep_dims=True) > 0
            is_marked = tl.load(counters + BY_COLUMN + column, column < columns, 1, cache_modifier=".cg") != 0
            tl.store(counters + BY_COLUMN + column, 1, is_used & ~is_marked)


@triton.jit
def _write_counts(counts: tl.tensor, counters: tl.tensor, columns: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Write a matrix's counts, and reset its counters."""
    tl.store(counts, tl.atomic_xchg(counters + NONZEROS, 0, sem="relaxed"))
    tl.store(counts + 1, tl.atomic_xchg(counters + USED_ROWS, 0, sem="relaxed"))
    tl.store(counts + 3, tl.atomic_xchg(counters + HASH, 0, sem="relaxed") & HASH_MASK)
    has_full_row = tl.atomic_xchg(counters + FULL_ROWS, 0, sem="relaxed") != 0
    marks = tl.zeros((BLOCK,), tl.int32)
    for start in range(0, columns, BLOCK):
        column = start + tl.arange(0, BLOCK)
        marks += tl.load(
            counters + BY_COLUMN + column, _only_if(~has_full_row, column < columns), 0, cache_modifier=".cg"
        )
    tl.store(counts + 2, tl.where(has_full_row, columns, tl.sum(marks)))
    tl.debug_barrier()
    for start in range(0, columns, BLOCK):
        column = start + tl.arange(0, BLOCK)
        tl.store(counters + BY_COLUMN + column, 0, column < columns)


@triton.jit
def _sum_groups(values: tl.tensor, GROUP: tl.constexpr) -> tl.tensor:
    """Sum the adjacent columns that one thread holds, which needs no communication and saves registers."""
    if GROUP > 1:
        values = tl.sum(tl.reshape(values, (values.shape[0], values.shape[1] // GROUP, GROUP)), 2)
    return values


# -- the second pass -----------------------------------------------------------------------------------------------


@triton.jit
def left_factor(table: tl.tensor, sketches: tl.tensor, factors: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Write L, L^T L and its inverse for one matrix per program."""
    entry = table + FIELDS * tl.program_id(0)
    rows, _columns, rank = _shape(entry)
    sketch = sketches + tl.load(entry + SKETCH)
    grams, _, left = _factors_of(entry, factors)
    k = tl.arange(0, RANK)[:, None]

    magnitudes = tl.zeros((RANK, BLOCK), tl.int32)
    for start in range(0, rows, BLOCK):
        row = start + tl.arange(0, BLOCK)[None, :]
        magnitudes = tl.maximum(magnitudes, _magnitude(_load(sketch + k * rows + row, (k < rank) & (row < rows))))
    largest = tl.max(magnitudes, 1, keep_dims=True).to(tl.float32, bitcast=True)
    # A division in float32 may flush subnormal numbers. In float64, it gives the correctly rounded result.
    divisor = tl.where(largest < 1e-30, 1e-30, largest).to(tl.float64)

    products = tl.zeros((RANK, RANK, BLOCK), tl.float32)
    for start in range(0, rows, BLOCK):
        row = start + tl.arange(0, BLOCK)[None, :]
        values = _load(sketch + k * rows + row, (k < rank) & (row < rows))
        values = _rounded((values.to(tl.float64) / divisor).to(tl.float32))
        shift = _grid_shift(tl.max(_magnitude(values), 0, keep_dims=True))
        values = (values + shift) - shift
        tl.store(left + k * rows + row, values, row < rows)
        products += values[:, None, :] * values[None, :, :]
    gram = tl.sum(products, 2)
    whitening = _whitening(gram)
    tl.store(grams + _square(), gram)
    tl.store(grams + RANK * RANK + _square(), tl.sum(whitening[:, :, None] * whitening[:, None, :], 0))


@triton.jit(do_not_specialize=["count"], do_not_specialize_on_alignment=["like", "loss_scale"])
def project(
    table: tl.tensor, count: tl.tensor, like: tl.tensor, loss_scale: tl.tensor,
    rights: tl.tensor, factors: tl.tensor, partials: tl.tensor, counters: tl.tensor,
    ROWS: tl.constexpr, BANDS: tl.constexpr, COLUMNS: tl.constexpr, STEP: tl.constexpr,
) -> None:  # fmt: skip
    """Multiply a tile of a gradient by L per program. The last one of the tile's columns writes their part of R."""
    index, program = _find(_starts(table, count, PROJECT_STARTS), count, tl.program_id(0))
    entry = table + FIELDS * index
    rows, columns, rank = _shape(entry)
    grams, own_right, left = _factors_of(entry, factors)
    partials = _aligned(partials + tl.load(_starts(table, count, PARTIAL_STARTS) + index))
    counters += tl.load(_starts(table, count, COUNTER_STARTS) + index)
    bands = tl.minimum(tl.cdiv(rows, ROWS), BANDS)
    band = program // tl.cdiv(columns, COLUMNS)
    stripe = program % tl.cdiv(columns, COLUMNS)
    height = tl.cdiv(rows, bands * STEP) * STEP
    first_row = band * height
    stop = tl.minimum(first_row + height, rows)

    partial = partials + band * RANK * columns
    gradient = tl.load(entry + GRADIENT).to(like.dtype)
    if _is_aligned(gradient, columns):
        _project_tile(gradient, left, partial, first_row, stop, stripe * COLUMNS, rows, columns, COLUMNS, STEP, True)
    else:
        _project_tile(gradient, left, partial, first_row, stop, stripe * COLUMNS, rows, columns, COLUMNS, 8, False)

    if _is_last(counters + BY_COLUMN + stripe, bands):
        k = tl.arange(0, RANK)[:, None]
        column = stripe * COLUMNS + tl.arange(0, COLUMNS)[None, :]
        total = tl.zeros((RANK, COLUMNS), tl.float32)
        for first in range(0, bands, 8):
            for step in tl.static_range(8):
                pointers = partials + ((first + step) * RANK + k) * columns + column
                total += tl.load(pointers, _only_if(first + step < bands, column < columns), 0.0, cache_modifier=".cg")
        right = _rounded(_transform(tl.load(grams + RANK * RANK + _square()), total) / tl.load(loss_scale))
        tl.store(own_right + k * columns + column, right, column < columns)
        _store(rights + tl.load(entry + RIGHT) + k * columns + column, right, (k < rank) & (column < columns))


@triton.jit
def _project_tile(
    gradient: tl.tensor, left: tl.tensor, partial: tl.tensor, first_row: tl.tensor, stop: tl.tensor,
    first_column: tl.tensor, rows: tl.tensor, columns: tl.tensor,
    COLUMNS: tl.constexpr, STEP: tl.constexpr, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    gradient, columns = _with_hints(gradient, columns, ALIGNED)
    column = first_column + tl.arange(0, COLUMNS)[None, :]
    sums0 = tl.zeros((4, COLUMNS), tl.float32)
    sums1, sums2, sums3 = sums0, sums0, sums0
    for start in range(0, stop - first_row, STEP):
        row = first_row + start + tl.arange(0, STEP)[:, None]
        values = _load(gradient + (row * columns + column), (row < stop) & (column < columns))
        left0, left1, left2, left3 = _load_factor(left, row, rows, RANK)
        sums0 += _fold_rows(left0 * values)
        sums1 += _fold_rows(left1 * values)
        sums2 += _fold_rows(left2 * values)
        sums3 += _fold_rows(left3 * values)
    tl.store(partial + column, tl.sum(sums0, 0, keep_dims=True), column < columns)
    tl.store(partial + columns + column, tl.sum(sums1, 0, keep_dims=True), column < columns)
    tl.store(partial + 2 * columns + column, tl.sum(sums2, 0, keep_dims=True), column < columns)
    tl.store(partial + 3 * columns + column, tl.sum(sums3, 0, keep_dims=True), column < columns)


@triton.jit
def _fold_rows(values: tl.tensor) -> tl.tensor:
    """Sum every fourth row. With four warps, those are the rows that one thread holds."""
    return tl.sum(tl.reshape(values, (values.shape[0] // 4, 4, values.shape[1])), 0)


# -- the third pass ------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["count", "spread"], do_not_specialize_on_alignment=["like", "loss_scale"])
def deliver(
    table: tl.tensor, count: tl.tensor, like: tl.tensor, loss_scale: tl.tensor,
    rights: tl.tensor, factors: tl.tensor, spread: tl.tensor,
    ROWS: tl.constexpr, COLUMNS: tl.constexpr, STEP: tl.constexpr,
) -> None:  # fmt: skip
    """Deliver a tile per program, except that the first `count` programs each update a matrix's basis.

    The results are bit-exact only if the kernel is compiled without implicit fused multiply-adds.
    """
    index = tl.program_id(0)
    program = -1
    if index >= count:
        index, program = _find(_starts(table, count, DELIVER_STARTS), count, index - count)
    entry = table + FIELDS * index
    _, columns, _rank = _shape(entry)
    right = rights + tl.load(entry + RIGHT)

    if program < 0:
        _update_basis(entry, right, factors, COLUMNS)
    else:
        gradient = tl.load(entry + GRADIENT).to(like.dtype)
        scale = tl.load(loss_scale)
        row = program // tl.cdiv(columns, COLUMNS) * ROWS
        column = program % tl.cdiv(columns, COLUMNS) * COLUMNS
        if _is_aligned(gradient, columns):
            _deliver_tile(entry, gradient, right, factors, spread, scale, row, column, ROWS, COLUMNS, STEP, True)
        else:
            _deliver_tile(entry, gradient, right, factors, spread, scale, row, column, ROWS, COLUMNS, 2, False)


@triton.jit
def _deliver_tile(
    entry: tl.tensor, gradient: tl.tensor, right: tl.tensor, factors: tl.tensor,
    spread: tl.tensor, scale: tl.tensor, first_row: tl.tensor, first_column: tl.tensor,
    ROWS: tl.constexpr, COLUMNS: tl.constexpr, STEP: tl.constexpr, ALIGNED: tl.constexpr,
) -> None:  # fmt: skip
    rows, columns, rank = _shape(entry)
    gradient, columns = _with_hints(gradient, columns, ALIGNED)
    carry = _matrix(entry, CARRY)
    late = _matrix(entry, LATE)
    _, own_right, left = _factors_of(entry, factors)
    factor = 1.0 / scale
    slices = tl.load(entry + SLICES).to(tl.int32)
    latest = tl.load(entry + LATEST).to(tl.int32)

    column = first_column + tl.arange(0, COLUMNS)[None, :]
    own0, own1, own2, own3 = _load_factor(own_right, column, columns, rank)
    right0, right1, right2, right3 = _on_grid(*_load_factor(right, column, columns, rank))
    for start in range(0, tl.minimum(ROWS, rows - first_row), STEP):
        row = first_row + start + tl.arange(0, STEP)[:, None]
        element = row * columns + column
        mask = (row < rows) & (column < columns)
        values = _load(gradient + element, mask)
        held = _load(carry + element, mask)
        kept = _load(late + element, mask)
        left0, left1, left2, left3 = _load_factor(left, row, rows, RANK)

        own = tl.fma(left3, own3, tl.fma(left2, own2, tl.fma(left1, own1, left0 * own0)))
        _store(carry + element, held + tl.fma(values, factor, -own), mask)

        share = _share_of(kept, _rate(row, rows, slices, latest, spread))
        _store(late + element, kept - share, mask)
        fresh = tl.fma(left3, right3, tl.fma(left2, right2, tl.fma(left1, right1, left0 * right0)))
        tl.debug_barrier()  # The new gradient does not depend on the old one, so another thread may store it.
        _store(gradient + element, (fresh + share) * scale, mask)


@triton.jit
def _rate(row: tl.tensor, rows: tl.tensor, slices: tl.tensor, latest: tl.tensor, spread: tl.tensor) -> tl.tensor:
    """Return the share of each row's late part that is due."""
    age = latest - ((row + 1) * slices - 1) // rows
    shares_left = tl.maximum(tl.minimum(spread, slices) - tl.where(age < 0, age + slices, age), 1)
    return tl.div_rn(tl.full(row.shape, 1.0, tl.float32), shares_left.to(tl.float32))


@triton.jit
def _update_basis(entry: tl.tensor, right: tl.tensor, factors: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Orthonormalize R L^T L. Its Gram matrix is in float64, so that it can be normalized afterward."""
    _, columns, rank = _shape(entry)
    basis = tl.load(entry + BASIS).to(tl.pointer_type(tl.float32))
    left_gram = tl.load(factors + tl.load(entry + FACTORS) + _square())
    k = tl.arange(0, RANK)[:, None]

    magnitudes = tl.zeros((RANK,), tl.int32)
    gram = tl.zeros((RANK, RANK), tl.float64)
    for start in range(0, columns, BLOCK):
        column = start + tl.arange(0, BLOCK)[None, :]
        directions = _transform(left_gram, _load(right + k * columns + column, (k < rank) & (column < columns)))
        magnitudes = tl.maximum(magnitudes, tl.max(_magnitude(directions), 1))
        wide = directions.to(tl.float64)
        gram += tl.sum(wide[:, None, :] * wide[None, :, :], 2)
    largest = tl.where(tl.arange(0, RANK) < rank, magnitudes.to(tl.float32, bitcast=True), 1.0)
    divisors = largest.to(tl.float64)
    whitening = _whitening((gram / (divisors[:, None] * divisors[None, :])).to(tl.float32))
    combined = _transform(whitening, left_gram / largest[:, None])

    if _is_finite(tl.sum(combined)):
        for start in range(0, columns, BLOCK):
            column = start + tl.arange(0, BLOCK)[None, :]
            mask = (k < rank) & (column < columns)
            tl.store(
                basis + k * columns + column, _transform(combined, _load(right + k * columns + column, mask)), mask
            )


# -- slices --------------------------------------------------------------------------------------------------------


@triton.jit(do_not_specialize=["count", "is_taken"], do_not_specialize_on_alignment=["flat"])
def move_slices(
    table: tl.tensor, starts: tl.tensor, count: tl.tensor, flat: tl.tensor, is_taken: tl.tensor, BLOCK: tl.constexpr
) -> None:
    """Take a block of a slice from a carry per program, or add one to a late part. See `slice_table`."""
    index, program = _find(starts, count, tl.program_id(0))
    entry = table + 3 * index
    flat += tl.load(entry)
    length = tl.load(entry + 1).to(tl.int32)
    matrix = tl.load(entry + 2).to(flat.dtype)
    element = program * BLOCK + tl.arange(0, BLOCK)
    if _is_aligned(flat, length) & _is_aligned(matrix, length):
        mask = element < _aligned_length(length)
        _move_block(_aligned(flat), _aligned(matrix), element, mask, is_taken)
    else:
        _move_block(flat, matrix, element, element < length, is_taken)


@triton.jit
def _move_block(flat: tl.tensor, matrix: tl.tensor, element: tl.tensor, mask: tl.tensor, is_taken: tl.tensor) -> None:
    values = tl.load(matrix + element, mask, 0.0)
    if is_taken != 0:
        tl.store(flat + element, values, mask)
        tl.debug_barrier()  # The zeros do not depend on the load, so another thread may store them.
        _store(matrix + element, tl.zeros(element.shape, tl.float32), mask)
    else:
        _store(matrix + element, _widened(values) + _finite(_load(flat + element, mask)), mask)


# -- addresses -----------------------------------------------------------------------------------------------------


@triton.jit
def _starts(table: tl.tensor, count: tl.tensor, KIND: tl.constexpr) -> tl.tensor:
    return table + (FIELDS + KIND) * count


@triton.jit
def _find(starts: tl.tensor, count: tl.tensor, program: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the index of a program's matrix, and its number among the programs of that matrix."""
    begun = tl.zeros((32,), tl.int32)
    for first in range(0, count, 32):
        index = first + tl.arange(0, 32)
        begun += (tl.load(starts + index, index < count, 2**31 - 1) <= program).to(tl.int32)
    found = tl.sum(begun) - 1
    return found, program - tl.load(starts + found).to(tl.int32)


@triton.jit
def _is_last(counter: tl.tensor, programs: tl.tensor) -> tl.tensor:
    """Count this program as done. The last one resets the counter, and sees the others' stores if it bypasses L1."""
    tl.debug_barrier()  # One thread publishes the stores of all.
    is_last = tl.atomic_add(counter, 1, sem="acq_rel") == programs - 1
    tl.store(counter, 0, is_last)
    return is_last


@triton.jit
def _shape(entry: tl.tensor) -> tuple[tl.tensor, tl.tensor, tl.tensor]:
    rows = tl.load(entry + HEIGHT).to(tl.int32)
    return rows, tl.load(entry + WIDTH).to(tl.int32), tl.load(entry + USED_RANK).to(tl.int32)


@triton.jit
def _matrix(entry: tl.tensor, FIELD: tl.constexpr) -> tl.tensor:
    return _aligned(tl.load(entry + FIELD).to(tl.pointer_type(tl.bfloat16)))


@triton.jit
def _factors_of(entry: tl.tensor, factors: tl.tensor) -> tuple[tl.tensor, tl.tensor, tl.tensor]:
    """Return pointers to a matrix's Gram matrices, its own R^T and its L^T."""
    grams = _aligned(factors + tl.load(entry + FACTORS))
    return grams, grams + GRAMS, grams + GRAMS + RANK * tl.load(entry + WIDTH)


@triton.jit
def _load_factor(factor: tl.tensor, index: tl.tensor, length: tl.tensor, rank: tl.tensor) -> tuple[tl.tensor, ...]:
    return (
        _load(factor + index, index < length),
        _load(factor + length + index, _only_if(rank > 1, index < length)),
        _load(factor + 2 * length + index, _only_if(rank > 2, index < length)),
        _load(factor + 3 * length + index, _only_if(rank > 3, index < length)),
    )


@triton.jit
def _only_if(condition: tl.tensor, mask: tl.tensor) -> tl.tensor:
    """Combine a scalar with a mask. Triton's interpreter would broadcast it with the type that was compared."""
    return mask & (tl.zeros(mask.shape, tl.int32) + condition != 0)


@triton.jit
def _square() -> tl.tensor:
    return tl.arange(0, RANK)[:, None] * RANK + tl.arange(0, RANK)[None, :]


@triton.jit
def _is_aligned(pointer: tl.tensor, length: tl.tensor) -> tl.tensor:
    return (pointer.to(tl.int64) % (pointer.dtype.element_ty.primitive_bitwidth // 2) == 0) & (length % 4 == 0)


@triton.jit
def _with_hints(pointer: tl.tensor, length: tl.tensor, ALIGNED: tl.constexpr) -> tuple[tl.tensor, tl.tensor]:
    if ALIGNED:
        pointer = _aligned(pointer)
        length = _aligned_length(length)
    return pointer, length


@triton.jit
def _aligned(pointer: tl.tensor) -> tl.tensor:
    """Return an aligned pointer unchanged, as a new value: a hint on the old one would apply to every branch."""
    BYTES: tl.constexpr = pointer.dtype.element_ty.primitive_bitwidth // 2
    return tl.multiple_of((pointer.to(tl.int64) & -BYTES).to(pointer.dtype), BYTES)


@triton.jit
def _aligned_length(length: tl.tensor) -> tl.tensor:
    return tl.multiple_of(length & -4, 4)


# -- arithmetic ----------------------------------------------------------------------------------------------------


@triton.jit
def _whitening(gram: tl.tensor) -> tl.tensor:
    """Invert the Cholesky factor of a Gram matrix with its ridge, by Gaussian elimination."""
    a = tl.arange(0, RANK)[:, None]
    b = tl.arange(0, RANK)[None, :]
    rest = tl.where(a == b, gram * (1 + RIDGE) + RIDGE, gram)
    whitening = (a == b).to(tl.float32)
    for k in tl.static_range(RANK - 1):
        column = tl.sum(tl.where(b == k, rest, 0.0), 1, keep_dims=True)
        pivot = tl.sum(tl.where(a == k, column, 0.0), 0, keep_dims=True)
        multiples = tl.where(a > k, column / pivot, 0.0)
        rest -= multiples * tl.sum(tl.where(a == k, rest, 0.0), 0, keep_dims=True)
        whitening -= multiples * tl.sum(tl.where(a == k, whitening, 0.0), 0, keep_dims=True)
    return whitening / tl.sqrt(tl.sum(tl.where(a == b, rest, 0.0), 1, keep_dims=True))


@triton.jit
def _transform(square: tl.tensor, factor: tl.tensor) -> tl.tensor:
    return tl.sum(square[:, :, None] * factor[None, :, :], 1)


@triton.jit
def _on_grid(a: tl.tensor, b: tl.tensor, c: tl.tensor, d: tl.tensor) -> tuple[tl.tensor, ...]:
    shift = _grid_shift(tl.maximum(tl.maximum(_magnitude(a), _magnitude(b)), tl.maximum(_magnitude(c), _magnitude(d))))
    return (a + shift) - shift, (b + shift) - shift, (c + shift) - shift, (d + shift) - shift


@triton.jit
def _grid_shift(magnitude: tl.tensor) -> tl.tensor:
    return magnitude.to(tl.float32, bitcast=True) * 16384.0


@triton.jit
def _share_of(late: tl.tensor, rate: tl.tensor) -> tl.tensor:
    """Return the product, with 0 in place of -0."""
    share = late * rate
    return tl.where(share == 0, 0.0, share)


@triton.jit
def _magnitude(values: tl.tensor) -> tl.tensor:
    """Return integers that are ordered like the absolute values. The maximum of floats would drop a NaN."""
    return values.to(tl.int32, bitcast=True) & 0x7FFFFFFF


@triton.jit
def _is_finite(values: tl.tensor) -> tl.tensor:
    return _magnitude(values) < 0x7F800000


@triton.jit
def _finite(values: tl.tensor) -> tl.tensor:
    return tl.where(_is_finite(values), values, 0.0)


@triton.jit
def _load(pointers: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return _widened(tl.load(pointers, mask, 0.0))


@triton.jit
def _store(pointers: tl.tensor, values: tl.tensor, mask: tl.tensor) -> None:
    if pointers.dtype.element_ty == tl.bfloat16:
        tl.store(pointers, _to_bfloat16(values), mask)
    else:
        tl.store(pointers, values, mask)


@triton.jit
def _rounded(values: tl.tensor) -> tl.tensor:
    return _widened(_to_bfloat16(values))


@triton.jit
def _widened(values: tl.tensor) -> tl.tensor:
    """Convert to float32. Triton's interpreter would get subnormal bfloat16 numbers wrong."""
    if values.dtype == tl.bfloat16:
        wide = (values.to(tl.uint16, bitcast=True).to(tl.uint32) << 16).to(tl.float32, bitcast=True)
    else:
        wide = values.to(tl.float32)
    return wide


@triton.jit
def _to_bfloat16(values: tl.tensor) -> tl.tensor:
    """Round to nearest even. A cast would truncate in Triton's interpreter, which the tests use."""
    if IS_INTERPRETED:
        words = values.to(tl.uint32, bitcast=True)
        bits = tl.where(_magnitude(values) > 0x7F800000, 0x7FC0, (words + 0x7FFF + ((words >> 16) & 1)) >> 16)
        halves = bits.to(tl.uint16).to(tl.bfloat16, bitcast=True)
    else:
        halves = values.to(tl.bfloat16)
    return halves
