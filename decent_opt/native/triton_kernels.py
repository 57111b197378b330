"""The Triton kernels of compressed rounds. One launch handles any number of tensors.

`gpu.py` and `compression/fused.py` launch them, after comparing them with the same steps in torch. A vector consists of
pieces, which a kernel finds through tables of int64:

    pieces      for each piece: its offset in the vector, its dtype, and its address in each operand (0 if absent)
    stretches   for each program: its piece, and where it begins and ends in that piece
    segments    for each segment of a message: first element, elements, elements per chunk, first chunk, first byte
    cuts        where each piece ends; then the ones that hold the elements 0, SPAN, 2 SPAN, ...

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
    stretches: tl.tensor, pieces: tl.tensor, gamma: tl.tensor, few: tl.tensor, reach: tl.tensor, BLOCK: tl.constexpr
) -> None:
    """Apply x <- x + gamma z like `mix.c`, with the rule for zeros of `cpd/fused_ops.py`. Programs: stretches.

    Operands: x, remainder, copy, z.
    """
    stretch = stretches + 3 * tl.program_id(0)
    row = pieces + 6 * tl.load(stretch)
    end = tl.load(stretch + 2)
    dtype = tl.load(row + 1)
    x = tl.load(row + 2)
    remainder = tl.load(row + 3)
    for first in range(tl.load(stretch + 1), end, BLOCK):
        length = tl.minimum(end - first, BLOCK).to(tl.int32)
        lane = tl.arange(0, BLOCK)
        inside = lane < length
        element = first + lane
        z = load_if_present(tl.load(row + 5), element, inside)
        value = load(x, element, inside, dtype)
        if remainder != 0:
            value += load_if_present(remainder, element, inside)

        moved = value + gamma * z
        if tl.max((inside & (value == 0)).to(tl.int32), 0) > 0:  # only then is the copy read
            reference = load_if_present(tl.load(row + 4), element, inside)
            threshold = few * (tl.sum(tl.abs(value - reference), 0) / length)
            moved = tl.where((value != 0) | (tl.abs(reference + reach * z) > threshold), moved, 0.0)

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
