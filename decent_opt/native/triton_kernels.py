"""The Triton kernels of compressed rounds and of Adam's moments. One launch handles any number of tensors.

`gpu.py` and `compression/fused.py` launch them, after comparing them with the same steps in torch. A vector consists of
pieces, which a kernel finds through tables of int64:

    pieces      for each piece: its offset in the vector, its dtype, and its address in each operand (0 if absent)
    stretches   for each program: its piece, and where it begins and ends in that piece
    segments    for each segment of a message: first element, elements, elements per chunk, first chunk, first byte
    cuts        where each piece or segment ends; then the ones that hold the elements 0, SPAN, 2 SPAN, ...

A message holds float32 scales and then codes. A code has 8 / PLANES bits: a sign, or an integer from 0 to 2 LEVELS.
Byte k of a segment of K bytes holds the codes of the elements k, K + k, ... from its low bits up.

Arithmetic is in float32. Dtypes and options are run-time values, on which all threads of a program branch alike. A
kernel therefore has one compiled variant per code width, and training runs the code that the self-test has checked.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import triton
import triton.language as tl

SPAN = tl.constexpr(1024)
SEGMENT = tl.constexpr(5)  # columns of `segments`
FLOAT32 = tl.constexpr(0)  # the indices of `gpu.DTYPES`
BFLOAT16 = tl.constexpr(1)
LOG_HEADER = tl.constexpr(8)  # these three describe the payload of `second_moment_sync.py`
LOG_STEPS = tl.constexpr(8)
LOG_MAX_CODE = tl.constexpr(255)


def kernel(function: Callable[..., None]) -> Any:
    """Like `triton.jit`, but without further variants for aligned pointers and for certain values of integers."""
    names = [name for name in inspect.signature(function).parameters if not name.isupper()]
    return triton.jit(function, do_not_specialize=names)


# -- Memory access ---------------------------------------------------------------------------------------------------


@triton.jit
def widened(bits: tl.tensor, dtype: tl.tensor) -> tl.tensor:
    """Convert the int16 bit patterns of a 16-bit dtype to float32."""
    bfloat = (bits.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    return tl.where(dtype == BFLOAT16, bfloat, bits.to(tl.float16, bitcast=True).to(tl.float32))


@triton.jit
def narrowed(value: tl.tensor, dtype: tl.tensor) -> tl.tensor:
    """Return the bit pattern of the nearest value of a 16-bit dtype. The interpreter's cast would truncate."""
    bits = value.to(tl.int32, bitcast=True)
    bfloat = tl.where(value == value, (bits + 0x7FFF + (bits >> 16 & 1)) >> 16, 0x7FC0).to(tl.int16)
    return tl.where(dtype == BFLOAT16, bfloat, value.to(tl.float16).to(tl.int16, bitcast=True))


@triton.jit
def rounded(value: tl.tensor, dtype: tl.tensor) -> tl.tensor:
    """Return the float32 values that remain after storing these in a dtype."""
    if dtype != FLOAT32:
        value = widened(narrowed(value, dtype), dtype)
    return value


@triton.jit
def load(address: tl.tensor, element: tl.tensor, inside: tl.tensor, dtype: tl.tensor) -> tl.tensor:
    """Load elements of any dtype as float32."""
    if dtype == FLOAT32:
        value = tl.load(address.to(tl.pointer_type(tl.float32)) + element, inside, 0.0)
    else:
        value = widened(tl.load(address.to(tl.pointer_type(tl.int16)) + element, inside, 0), dtype)
    return value


@triton.jit
def if_nonzero(inside: tl.tensor, scalar: tl.tensor) -> tl.tensor:
    """Return the mask, or an empty one if the scalar is 0. With `&`, Triton 3.9's interpreter would reject it."""
    return tl.where(scalar != 0, inside, False)


@triton.jit
def load_if_present(address: tl.tensor, element: tl.tensor, inside: tl.tensor) -> tl.tensor:
    """Load float32 elements, or zeros if the operand is absent. Unlike a branch, a mask lets loads overlap."""
    return tl.load(address.to(tl.pointer_type(tl.float32)) + element, if_nonzero(inside, address), 0.0)


@triton.jit
def store(address: tl.tensor, element: tl.tensor, value: tl.tensor, inside: tl.tensor, dtype: tl.tensor) -> None:
    """Store float32 values in any dtype."""
    if dtype == FLOAT32:
        tl.store(address.to(tl.pointer_type(tl.float32)) + element, value, inside)
    else:
        tl.store(address.to(tl.pointer_type(tl.int16)) + element, narrowed(value, dtype), inside)


@triton.jit
def stretch_of(
    stretches: tl.tensor, pieces: tl.tensor, OPERANDS: tl.constexpr
) -> tuple[tl.tensor, tl.tensor, tl.tensor, tl.tensor, tl.tensor]:
    """Return this program's begin and end, and its piece's offset, dtype and pointer to the operands' addresses."""
    stretch = stretches + 3 * tl.program_id(0)
    row = pieces + (2 + OPERANDS) * tl.load(stretch)
    return tl.load(stretch + 1), tl.load(stretch + 2), tl.load(row), tl.load(row + 1), row + 2


@triton.jit
def segment_of(segment: tl.tensor) -> tuple[tl.tensor, tl.tensor, tl.tensor]:
    """Return a segment's first element, its length, and the length of its chunks."""
    return tl.load(segment), tl.load(segment + 1).to(tl.int32), tl.load(segment + 2).to(tl.int32)


@triton.jit
def candidates(first: tl.tensor, last: tl.tensor, cuts: tl.tensor, count: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the lowest and the highest of `count` parts that may hold the elements from `first` to `last`."""
    return tl.load(cuts + count + first // SPAN), tl.load(cuts + count + last // SPAN + 1)


@triton.jit
def piece_of(element: tl.tensor, first: tl.tensor, last: tl.tensor, cuts: tl.tensor, count: tl.tensor) -> tl.tensor:
    """Return the piece of each element from `first` to `last`. Usually there is only one, and nothing is searched."""
    low, high = candidates(first, last, cuts, count)
    piece = tl.zeros_like(element) + low
    for place in range(low, high):
        piece += (element >= tl.load(cuts + place)).to(tl.int64)
    return piece


@triton.jit
def place_of(addresses: tl.tensor, piece: tl.tensor, element: tl.tensor) -> tl.tensor:
    """Return pointers to float32 elements, given the address that element 0 would have in each piece."""
    return tl.load(addresses + piece).to(tl.pointer_type(tl.float32)) + element


@triton.jit
def decoded(code: tl.tensor, LEVELS: tl.constexpr) -> tl.tensor:
    """Return the value of a code, in units of its chunk's scale. Signs have no levels."""
    return (code - LEVELS).to(tl.float32) if LEVELS else 1.0 - 2.0 * code.to(tl.float32)


# -- Sign compression ------------------------------------------------------------------------------------------------


@triton.jit
def add_signs(
    total: tl.tensor, within: tl.tensor, inside: tl.tensor, segment: tl.tensor,
    messages: tl.tensor, units: tl.tensor, terms: tl.tensor, chunks: tl.tensor,
) -> tl.tensor:  # fmt: skip
    """Return total + sum_j unit_j q_j for the elements at the positions `within` of a segment."""
    _, size, width = segment_of(segment)
    within = tl.where(inside, within, 0)
    room = (size + 7) // 8
    plane = within // room
    byte = within - plane * room
    row = within // width
    for term in range(terms):
        scales = tl.load(messages + term).to(tl.pointer_type(tl.float32))
        codes = (scales + chunks).to(tl.pointer_type(tl.uint8)) + tl.load(segment + 4)
        negative = tl.load(codes + byte).to(tl.int32) >> plane & 1
        scale = tl.load(scales + tl.load(segment + 3) + row, inside, 0.0)
        total += decoded(negative, 0) * (scale * tl.load(units + term))
    return total


@triton.jit
def store_signs(bits: tl.tensor, value: tl.tensor, done: tl.tensor, width: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Store the signs of a chunk's elements from `done` on, in the order of the elements, for `pack`."""
    negative = tl.reshape(value.to(tl.int32, bitcast=True) >> 31 & 1, (BLOCK // 8, 8))
    byte = done // 8 + tl.arange(0, BLOCK // 8)
    tl.store(bits + byte, tl.sum(negative << tl.arange(0, 8)[None, :], 1).to(tl.uint8), 8 * byte < width)


@kernel
def signs(
    segments: tl.tensor, cuts: tl.tensor, count: tl.tensor, pieces: tl.tensor, gain: tl.tensor,
    scales: tl.tensor, bits: tl.tensor, stride: tl.tensor, norms: tl.tensor, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Write each chunk's scale and signs of x - copy, and ||x - copy||^2 and ||x||^2. Programs: (chunk, segment).

    Operands: x, remainder, copy.
    """
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = segment_of(segment)
    if tl.program_id(0) < size // width:
        chunk = tl.load(segment + 3) + tl.program_id(0)
        sizes = tl.full((BLOCK,), 0.0, tl.float32)
        errors = sizes
        squares = sizes
        for done in range(0, width, BLOCK):
            first = start + tl.program_id(0) * width + done
            end = first + tl.minimum(BLOCK, width - done)
            element = first + tl.arange(0, BLOCK)
            difference = tl.full((BLOCK,), 0.0, tl.float32)
            low, high = candidates(first, end - 1, cuts, count)
            for piece in range(low, high + 1):
                row = pieces + 5 * piece
                within = element - tl.load(row)
                inside = (within >= 0) & (element < tl.minimum(end, tl.load(cuts + piece)))
                copy = load_if_present(tl.load(row + 4), within, inside)
                value = load(tl.load(row + 2), within, inside, tl.load(row + 1))
                if tl.load(row + 3) != 0:
                    value += load_if_present(tl.load(row + 3), within, inside)
                squares += value * value
                difference = tl.where(inside, value - copy, difference)
            sizes += tl.abs(difference)
            errors += difference * difference
            store_signs(bits + chunk * stride, difference, done, width, BLOCK)
        tl.store(scales + chunk, tl.sum(sizes, 0) / width * gain)
        tl.store(norms + 2 * chunk, tl.sum(errors, 0))
        tl.store(norms + 2 * chunk + 1, tl.sum(squares, 0))


@kernel
def reduce_signs(
    segments: tl.tensor, messages: tl.tensor, units: tl.tensor, terms: tl.tensor, chunks: tl.tensor,
    residual: tl.tensor, velocity: tl.tensor, momentum: tl.tensor, ahead: tl.tensor, gain: tl.tensor,
    scales: tl.tensor, bits: tl.tensor, stride: tl.tensor, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Update a reducer's residual s, and write each chunk's scale and signs of b. Programs: (chunk, segment).

    d = sum_j unit_j q_j;    u <- mu u + d;    s <- s + d + mu u;    b = Q(s + ahead (d + mu u));    s <- s - b

    A negative `momentum` means that there is no velocity u.
    """
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = segment_of(segment)
    if tl.program_id(0) < size // width:
        chunk = tl.load(segment + 3) + tl.program_id(0)
        sizes = tl.full((BLOCK,), 0.0, tl.float32)
        for done in range(0, width, BLOCK):
            inside = done + tl.arange(0, BLOCK) < width
            within = tl.program_id(0) * width + done + tl.arange(0, BLOCK)
            value = tl.load(residual + start + within, inside, 0.0)
            step = tl.full((BLOCK,), 0.0, tl.float32)
            step = add_signs(step, within, inside, segment, messages, units, terms, chunks)
            if momentum >= 0:
                u = momentum * tl.load(velocity + start + within, inside, 0.0) + step
                tl.store(velocity + start + within, u, inside)
                step += momentum * u
            value += step
            tl.store(residual + start + within, value, inside)
            value += ahead * step
            sizes += tl.abs(value)
            store_signs(bits + chunk * stride, value, done, width, BLOCK)
        scale = tl.sum(sizes, 0) / width * gain
        tl.store(scales + chunk, scale)

        # The chunk is still in the cache. The barrier lets threads read what others have stored.
        tl.debug_barrier()
        for done in range(0, width, BLOCK):
            column = done + tl.arange(0, BLOCK)
            byte = tl.load(bits + chunk * stride + (column >> 3), column < width, 0).to(tl.int32)
            place = residual + start + tl.program_id(0) * width + column
            b = decoded(byte >> (column & 7) & 1, 0) * scale
            tl.store(place, tl.load(place, column < width, 0.0) - b, column < width)


@kernel
def pack(segments: tl.tensor, bits: tl.tensor, stride: tl.tensor, codes: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Rearrange the chunks' signs into the bit planes of a message. Programs: (BLOCK bytes, segment).

    A byte of a message has signs of eight chunks. Writing it in `signs` would take a second pass over the parameters.
    """
    segment = segments + SEGMENT * tl.program_id(1)
    _, size, width = segment_of(segment)
    room = (size + 7) // 8
    if tl.program_id(0) * BLOCK < room:
        byte = tl.program_id(0) * BLOCK + tl.arange(0, BLOCK)
        first = bits + tl.load(segment + 3) * stride
        packed = tl.full((BLOCK,), 0, tl.int32)
        for plane in range(8):
            within = plane * room + byte
            row = within // width
            column = within - row * width
            found = tl.load(first + row.to(tl.int64) * stride + (column >> 3), (byte < room) & (within < size), 0)
            packed |= (found.to(tl.int32) >> (column & 7) & 1) << plane
        tl.store(codes + tl.load(segment + 4) + byte, packed.to(tl.uint8), byte < room)


@kernel
def correct(
    stretches: tl.tensor, pieces: tl.tensor, segments: tl.tensor, cuts: tl.tensor, count: tl.tensor,
    messages: tl.tensor, units: tl.tensor, terms: tl.tensor, chunks: tl.tensor,
    gamma: tl.tensor, few: tl.tensor, reach: tl.tensor,
    factor: tl.tensor, rate: tl.tensor, ahead: tl.tensor, bound: tl.tensor, most: tl.tensor, decay: tl.tensor,
    BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Apply x <- x + gamma z and the momentum correction by z, like `mix.c`. z is stored, or sum_j unit_j q_j of signs.

    Operands: x, remainder, copy, z, m, v. With a copy, zeros follow the rule of `buckets/fused_ops.py`. With v, the
    momentum correction is that of `cpu.Moments`; with m alone, that of `cpu.Drift`.
    """
    begin, end, offset, dtype, operands = stretch_of(stretches, pieces, 6)
    x = tl.load(operands)
    remainder = tl.load(operands + 1)
    copy = tl.load(operands + 2)
    stored = tl.load(operands + 3)
    m = tl.load(operands + 4)
    v = tl.load(operands + 5)
    inverse = tl.load(factor)
    rate = rate * inverse
    ahead = ahead / tl.where(inverse == 0, 1.0, inverse)
    for first in range(begin, end, BLOCK):
        length = tl.minimum(end - first, BLOCK).to(tl.int32)
        lane = tl.arange(0, BLOCK)
        inside = lane < length
        element = first + lane
        # These loads come first, so that they are in flight together.
        z = load_if_present(stored, element, inside)
        moment = load(m, element, if_nonzero(inside, m), tl.where(v != 0, dtype, FLOAT32))
        second = load(v, element, if_nonzero(inside, v), dtype)
        value = load(x, element, inside, dtype)
        if remainder != 0:
            value += load_if_present(remainder, element, inside)

        if terms > 0:
            low, high = candidates(offset + first, offset + first + length - 1, cuts, count)
            for index in range(low, high + 1):
                segment = segments + SEGMENT * index
                shift = (offset + first - tl.load(segment)).to(tl.int32)
                size = tl.load(segment + 1).to(tl.int32)
                if (shift < size) & (shift + length > 0):
                    here = inside & (shift + lane >= 0) & (shift + lane < size)
                    z = add_signs(z, shift + lane, here, segment, messages, units, terms, chunks)

        moved = value + gamma * z
        if (copy != 0) & (tl.max((inside & (value == 0)).to(tl.int32), 0) > 0):  # only then is the copy read
            reference = load_if_present(copy, element, inside)
            threshold = few * (tl.sum(tl.abs(value - reference), 0) / length)
            moved = tl.where((value != 0) | (tl.abs(reference + reach * z) > threshold), moved, 0.0)

        if v != 0:
            move = tl.minimum(tl.maximum(rate * z, -bound), bound)
            root = tl.sqrt(tl.abs(second))
            limit = tl.maximum(tl.abs(moment), most * root)
            store(m, element, tl.minimum(tl.maximum(moment - root * move, -limit), limit), inside, dtype)
            moved = tl.where(moved == 0, moved, moved + ahead * move)
        elif m != 0:
            tl.store(m.to(tl.pointer_type(tl.float32)) + element, decay * moment + z, inside)
            moved = tl.where(moved == 0, moved, moved + (rate * moment + ahead * z))

        store(x, element, moved, inside, dtype)
        if remainder != 0:
            tl.store(remainder.to(tl.pointer_type(tl.float32)) + element, moved - rounded(moved, dtype), inside)


# -- Integer quantization, and decoding of all code widths. Their vectors are float32. --------------------------------


@kernel
def measure(
    segments: tl.tensor, cuts: tl.tensor, count: tl.tensor, x: tl.tensor, copies: tl.tensor, has_copies: tl.tensor,
    pulls: tl.tensor, gamma: tl.tensor, scales: tl.tensor, norms: tl.tensor, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Apply x <- x + gamma z, and write each chunk's max |x - copy| and norms. Programs: (chunk, segment)."""
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = segment_of(segment)
    if tl.program_id(0) < size // width:
        begin = start + tl.program_id(0) * width
        sizes = tl.full((BLOCK,), 0.0, tl.float32)
        errors = sizes
        squares = sizes
        for done in range(0, width, BLOCK):
            within = done + tl.arange(0, BLOCK)
            inside = within < width
            last = begin + tl.minimum(done + BLOCK, width) - 1
            element = tl.minimum(begin + within, last)
            piece = piece_of(element, begin + done, last, cuts, count)
            place = place_of(x, piece, element)
            value = tl.load(place, inside, 0.0)
            if gamma != 0:
                value += gamma * tl.load(place_of(pulls, piece, element), inside, 0.0)
                tl.store(place, value, inside)
            squares += value * value
            if has_copies != 0:
                value -= tl.load(place_of(copies, piece, element), inside, 0.0)
            sizes = tl.maximum(sizes, tl.abs(value))
            errors += value * value
        chunk = tl.load(segment + 3) + tl.program_id(0)
        tl.store(scales + chunk, tl.max(sizes, 0))
        tl.store(norms + 2 * chunk, tl.sum(errors, 0))
        tl.store(norms + 2 * chunk + 1, tl.sum(squares, 0))


@kernel
def encode(
    segments: tl.tensor, cuts: tl.tensor, count: tl.tensor, x: tl.tensor, copies: tl.tensor, has_copies: tl.tensor,
    noise: tl.tensor, slope: tl.tensor, unit: tl.tensor, scales: tl.tensor, codes: tl.tensor,
    LEVELS: tl.constexpr, PLANES: tl.constexpr, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Write the codes of q = Q(x - copy), and apply copy <- copy + unit q. Programs: (BLOCK bytes, segment).

    A code is the integer part of noise + LEVELS + (x - copy) slope / scale.
    """
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = segment_of(segment)
    room = tl.cdiv(size, PLANES)
    begin = tl.program_id(0) * BLOCK
    if begin < room:
        byte = begin + tl.arange(0, BLOCK)
        packed = tl.zeros((BLOCK,), tl.int32)
        for plane in range(PLANES):
            first = tl.minimum(plane * room + begin, size - 1)
            last = tl.minimum(first + BLOCK, size) - 1
            within = tl.minimum(plane * room + byte, last)
            inside = (byte < room) & (plane * room + byte < size)
            element = start + within
            piece = piece_of(element, start + first, start + last, cuts, count)
            place = place_of(copies, piece, element)
            copy = tl.load(place, if_nonzero(inside, has_copies), 0.0)
            difference = tl.load(place_of(x, piece, element), inside, 0.0) - copy
            scale = tl.load(scales + tl.load(segment + 3) + within // width)
            factor = tl.math.div_rn(slope, scale)
            steps = tl.where(factor < float("inf"), difference * factor, 0.0)  # otherwise the scale is nearly zero
            code = (tl.load(noise + within) + LEVELS + steps).to(tl.int32)
            packed |= tl.where(inside, code, 0) << (8 // PLANES * plane)
            if unit != 0:
                tl.store(place, copy + decoded(code, LEVELS) * (scale * unit), inside)
        tl.store(codes + tl.load(segment + 4) + byte, packed.to(tl.uint8), byte < room)


@kernel
def add(
    segments: tl.tensor, cuts: tl.tensor, count: tl.tensor, total: tl.tensor,
    messages: tl.tensor, units: tl.tensor, terms: tl.tensor, chunks: tl.tensor, squares: tl.tensor,
    LEVELS: tl.constexpr, PLANES: tl.constexpr, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Apply total <- total + sum_j unit_j q_j; write each program's ||total||^2. Programs: (BLOCK bytes, segment)."""
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = segment_of(segment)
    room = tl.cdiv(size, PLANES)
    begin = tl.program_id(0) * BLOCK
    square = tl.zeros((BLOCK,), tl.float32)
    if begin < room:
        byte = begin + tl.arange(0, BLOCK)
        for plane in range(PLANES):
            first = tl.minimum(plane * room + begin, size - 1)
            last = tl.minimum(first + BLOCK, size) - 1
            within = tl.minimum(plane * room + byte, last)
            inside = (byte < room) & (plane * room + byte < size)
            element = start + within
            piece = piece_of(element, start + first, start + last, cuts, count)
            place = place_of(total, piece, element)
            value = tl.load(place, inside, 0.0)
            for term in range(terms):
                scales = tl.load(messages + term).to(tl.pointer_type(tl.float32))
                codes = (scales + chunks).to(tl.pointer_type(tl.uint8)) + tl.load(segment + 4)
                code = tl.load(codes + byte, byte < room, 0).to(tl.int32) >> (8 // PLANES * plane)
                scale = tl.load(scales + tl.load(segment + 3) + within // width)
                value += decoded(code & ((1 << 8 // PLANES) - 1), LEVELS) * (scale * tl.load(units + term))
            tl.store(place, value, inside)
            square += tl.where(inside, value * value, 0.0)
    tl.store(squares + tl.program_id(1) * tl.num_programs(0) + tl.program_id(0), tl.sum(square, 0))


@kernel
def uniform(seed: tl.uint64, counters: tl.tensor, out: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Write four numbers in [0, 1) for each of the counters 0, 1, ... (`compression/philox.py`)."""
    counter = tl.program_id(0) * BLOCK + tl.arange(0, BLOCK)
    a, b, c, d = tl.randint4x(seed, counter)
    place = out + 4 * counter.to(tl.int64)
    inside = counter < counters
    tl.store(place, (a.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)
    tl.store(place + 1, (b.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)
    tl.store(place + 2, (c.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)
    tl.store(place + 3, (d.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)


# -- Adam's moments. Each program works on one stretch. ---------------------------------------------------------------


@kernel
def products(stretches: tl.tensor, pieces: tl.tensor, sums: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Write <g, m>, ||g||^2 and ||m||^2 of each stretch. Operands: g, m."""
    begin, end, _, dtype, operands = stretch_of(stretches, pieces, 2)
    both = tl.full((BLOCK,), 0.0, tl.float32)
    of_g = both
    of_m = both
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        gradient = load(tl.load(operands), element, element < end, dtype)
        moment = load(tl.load(operands + 1), element, element < end, dtype)
        both += gradient * moment
        of_g += gradient * gradient
        of_m += moment * moment
    row = sums + 3 * tl.program_id(0)
    tl.store(row, tl.sum(both, 0))
    tl.store(row + 1, tl.sum(of_g, 0))
    tl.store(row + 2, tl.sum(of_m, 0))


@kernel
def totals(firsts: tl.tensor, partial: tl.tensor, sums: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Add up the three sums of `products` over the stretches of each piece. Programs: pieces."""
    begin = tl.load(firsts + tl.program_id(0))
    end = tl.load(firsts + tl.program_id(0) + 1)
    for column in range(3):
        total = tl.zeros((BLOCK,), tl.float32)
        for first in range(begin, end, BLOCK):
            row = first + tl.arange(0, BLOCK)
            total += tl.load(partial + 3 * row + column, row < end, 0.0)
        tl.store(sums + 3 * tl.program_id(0) + column, tl.sum(total, 0))


@kernel
def add_squares(
    stretches: tl.tensor, pieces: tl.tensor,
    of_v: tl.tensor, of_m: tl.tensor, of_g: tl.tensor, least: tl.tensor, skipped: tl.tensor, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Apply v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0), unless `skipped` is nonzero. Operands: v, m, g."""
    begin, end, _, dtype, operands = stretch_of(stretches, pieces, 3)
    v = tl.load(operands)
    end = tl.where(tl.load(skipped) != 0, begin, end)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        inside = element < end
        moment = load(tl.load(operands + 1), element, inside, dtype)
        gradient = load(tl.load(operands + 2), element, inside, dtype)
        change = tl.minimum(of_g * gradient * gradient + least, 0.0) + of_m * moment * moment
        store(v, element, of_v * load(v, element, inside, dtype) + change, inside, dtype)


@kernel
def guard_squares(
    stretches: tl.tensor, pieces: tl.tensor,
    of_v: tl.tensor, of_m: tl.tensor, of_g: tl.tensor, beta2: tl.tensor, kept: tl.tensor, completes: tl.tensor,
    BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Run either half of `guarded_estimate.py`. Operands: v, m, g, old v.

    The second half must recompute exactly what the first has stored, so the compiler is told which products to fuse.
    """
    begin, end, _, dtype, operands = stretch_of(stretches, pieces, 4)
    v = tl.load(operands)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        inside = element < end
        now = load(v, element, inside, dtype)
        old = now
        if completes != 0:
            old = load(tl.load(operands + 3), element, inside, dtype)
        else:
            store(tl.load(operands + 3), element, old, inside, dtype)
        moment = load(tl.load(operands + 1), element, inside, dtype)
        gradient = load(tl.load(operands + 2), element, inside, dtype)
        square = gradient * gradient
        a = tl.fma(tl.where(square < float("inf"), square, 0.0), of_g, of_v * old)
        value = rounded(tl.fma(of_m * moment, moment, tl.maximum(a, 0.0)), dtype)
        if completes != 0:
            completed = tl.maximum(now + beta2 * tl.minimum(a, 0.0), kept * now, propagate_nan=tl.PropagateNan.ALL)
            value = tl.where(now == value, old, completed)
        store(v, element, value, inside, dtype)


@kernel
def logs_largest(
    stretches: tl.tensor, pieces: tl.tensor, factor: tl.tensor, largest: tl.tensor, BLOCK: tl.constexpr
) -> None:
    """Raise `largest` to the largest finite value of factor v. Operand: v."""
    begin, end, _, dtype, operands = stretch_of(stretches, pieces, 1)
    most = tl.full((BLOCK,), 0.0, tl.float32)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        value = factor * load(tl.load(operands), element, element < end, dtype)
        most = tl.where((value > most) & (value < float("inf")), value, most)
    tl.atomic_max(largest, tl.max(most, 0))


@kernel
def logs_encode(
    stretches: tl.tensor, pieces: tl.tensor, factor: tl.tensor, largest: tl.tensor, shift: tl.tensor, out: tl.tensor,
    BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Write factor v as 8-bit logarithms, and the header of the payload. Operand: v."""
    begin, end, offset, dtype, operands = stretch_of(stretches, pieces, 1)
    most = tl.load(largest) * shift
    if tl.program_id(0) == 0:  # byte by byte, because a payload is not aligned
        byte = tl.arange(0, LOG_HEADER)
        tl.store(out + byte, (most.to(tl.int32, bitcast=True) >> 8 * (byte % 4) & 255).to(tl.uint8))
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        value = factor * load(tl.load(operands), element, element < end, dtype)
        code = tl.log2(tl.math.div_rn(value, most)) * LOG_STEPS + LOG_MAX_CODE + 0.5
        code = tl.where((code > 0) & (value < float("inf")), tl.minimum(code, LOG_MAX_CODE), 0.0)
        tl.store(out + LOG_HEADER + offset + element, code.to(tl.int32).to(tl.uint8), element < end)


@kernel
def logs_mean(
    stretches: tl.tensor, pieces: tl.tensor, payloads: tl.tensor, count: tl.tensor, BLOCK: tl.constexpr
) -> None:
    """Decode the mean of `count` payloads of 8-bit logarithms. Operand: the result."""
    begin, end, _, dtype, operands = stretch_of(stretches, pieces, 1)
    byte = tl.arange(0, 4)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        mean = tl.full((BLOCK,), 0.0, tl.float32)
        for index in range(count):
            payload = tl.load(payloads + index).to(tl.pointer_type(tl.uint8))
            most = tl.sum(tl.load(payload + byte).to(tl.int32) << 8 * byte, 0).to(tl.float32, bitcast=True)
            code = tl.load(payload + LOG_HEADER + element, element < end, 0).to(tl.float32)
            mean += tl.where(code == 0, 0.0, tl.exp2((code - LOG_MAX_CODE) / LOG_STEPS)) * (most / count)
        store(tl.load(operands), element, mean, element < end, dtype)


@kernel
def average_squares(
    stretches: tl.tensor, pieces: tl.tensor, weight: tl.tensor, sent: tl.tensor, means: tl.tensor, BLOCK: tl.constexpr
) -> None:
    """Apply `second_moment_sync.average_`. Operand: v."""
    begin, end, offset, dtype, operands = stretch_of(stretches, pieces, 1)
    v = tl.load(operands)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        inside = element < end
        value = load(v, element, inside, dtype)
        mean = tl.load(means + offset + element, inside, 0.0)
        averaged = value + weight * tl.where(mean == 0, 0.0, mean - tl.load(sent + offset + element, inside, 0.0))
        lowest = tl.minimum(value, mean * (weight / 2))
        store(v, element, tl.where(averaged < lowest, lowest, averaged), inside, dtype)
