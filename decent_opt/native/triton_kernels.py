"""What a round does to every element on a GPU: a launch for a whole bucket, whatever its number of tensors.

`gpu.py` decides whether they are used. `compression/fused.py` and `gpu.py` call them; the same steps in torch
are the reference. Vectors are float32 and lie in pieces:

    cuts        where each piece ends, in elements of the bucket; then the pieces that hold elements 0, SPAN, 2 SPAN ...
    x, ...      for each piece the address that element 0 of the bucket would have if all lay as this piece does

A message has scales and codes. A code has 8 / PLANES bits: a sign, or, with LEVELS, a whole number from 0 to 2 LEVELS.
Byte k of a segment of K bytes holds the codes of the elements k, K + k, ... from its low bits up.
"""

from __future__ import annotations

import triton
import triton.language as tl

SPAN = tl.constexpr(1024)
SEGMENT = tl.constexpr(5)  # numbers that describe a segment: first element, elements, elements of a chunk, chunk, byte


@triton.jit
def piece_of(element: tl.tensor, first: tl.tensor, last: tl.tensor, cuts: tl.tensor, pieces: tl.tensor) -> tl.tensor:
    """The pieces that elements from `first` to `last` lie in: most often one, and then nothing is searched."""
    low, high = tl.load(cuts + pieces + first // SPAN), tl.load(cuts + pieces + last // SPAN + 1)
    piece = tl.zeros_like(element) + low
    for place in range(low, high):
        piece += (element >= tl.load(cuts + place)).to(tl.int64)
    return piece


@triton.jit
def place_of(addresses: tl.tensor, piece: tl.tensor, element: tl.tensor) -> tl.tensor:
    """Pointers to elements of one vector."""
    return tl.load(addresses + piece).to(tl.pointer_type(tl.float32)) + element


@triton.jit
def measure(
    segments: tl.tensor, cuts: tl.tensor, pieces: tl.tensor,
    x: tl.tensor, copies: tl.tensor | None, pulls: tl.tensor | None,
    gamma: tl.tensor, scales: tl.tensor, norms: tl.tensor, LEVELS: tl.constexpr, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """x <- x + gamma z, and of each chunk its scale, ||x - copy||^2 and ||x||^2. Programs: (chunk, segment)."""
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = tl.load(segment), tl.load(segment + 1).to(tl.int32), tl.load(segment + 2).to(tl.int32)
    begin = tl.program_id(0) * width
    if begin < size:
        sizes = tl.zeros((BLOCK,), tl.float32)
        errors, squares = tl.zeros_like(sizes), tl.zeros_like(sizes)
        for done in range(0, width, BLOCK):
            within = done + tl.arange(0, BLOCK)
            inside = within < width
            first, last = start + begin + done, start + begin + tl.minimum(done + BLOCK, width) - 1
            element = tl.minimum(start + begin + within, last)
            piece = piece_of(element, first, last, cuts, pieces)
            place = place_of(x, piece, element)
            value = tl.load(place, inside, 0.0)
            if pulls is not None:
                value += gamma * tl.load(place_of(pulls, piece, element), inside, 0.0)
                tl.store(place, value, inside)
            difference = value
            if copies is not None:
                difference -= tl.load(place_of(copies, piece, element), inside, 0.0)
            sizes = tl.maximum(sizes, tl.abs(difference)) if LEVELS else sizes + tl.abs(difference)
            errors += difference * difference
            squares += value * value
        chunk = tl.load(segment + 3) + tl.program_id(0)
        tl.store(scales + chunk, tl.max(sizes, 0) if LEVELS else tl.sum(sizes, 0) / width)
        tl.store(norms + 2 * chunk, tl.sum(errors, 0))
        tl.store(norms + 2 * chunk + 1, tl.sum(squares, 0))


@triton.jit
def said(code: tl.tensor, LEVELS: tl.constexpr) -> tl.tensor:
    """What a code says, in units of its chunk."""
    return (code - LEVELS).to(tl.float32) if LEVELS else 1.0 - 2.0 * code.to(tl.float32)


@triton.jit
def encode(
    segments: tl.tensor, cuts: tl.tensor, pieces: tl.tensor,
    x: tl.tensor, copies: tl.tensor | None, noise: tl.tensor | None,
    slope: tl.tensor, unit: tl.tensor, scales: tl.tensor, codes: tl.tensor,
    LEVELS: tl.constexpr, PLANES: tl.constexpr, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """q = Q(x - copy) into the codes; copy <- copy + unit q. Programs: (BLOCK bytes, segment).

    With levels a code is the whole part of noise + LEVELS + (x - copy) slope / scale.
    """
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = tl.load(segment), tl.load(segment + 1).to(tl.int32), tl.load(segment + 2).to(tl.int32)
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
            piece = piece_of(element, start + first, start + last, cuts, pieces)
            difference = tl.load(place_of(x, piece, element), inside, 0.0)
            if copies is not None:
                difference -= tl.load(place_of(copies, piece, element), inside, 0.0)
            scale = tl.load(scales + tl.load(segment + 3) + within // width)
            if LEVELS:
                factor = tl.math.div_rn(slope, scale)
                steps = tl.where(factor < float("inf"), difference * factor, 0.0)  # else the scale is as good as zero
                code = (tl.load(noise + within) + LEVELS + steps).to(tl.int32)
            else:
                code = difference.to(tl.int32, bitcast=True) >> 31 & 1
            packed |= tl.where(inside, code, 0) << (8 // PLANES * plane)
            if copies is not None:
                place = place_of(copies, piece, element)
                tl.store(place, tl.load(place, inside, 0.0) + said(code, LEVELS) * (scale * unit), inside)
        tl.store(codes + tl.load(segment + 4) + byte, packed.to(tl.uint8), byte < room)


@triton.jit
def add(
    segments: tl.tensor, cuts: tl.tensor, pieces: tl.tensor, total: tl.tensor, messages: tl.tensor, units: tl.tensor,
    terms: tl.tensor, chunks: tl.tensor, squares: tl.tensor,
    LEVELS: tl.constexpr, PLANES: tl.constexpr, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """total <- total + sum_j unit_j q_j; of each program the new ||total||^2. Programs: (BLOCK bytes, segment)."""
    segment = segments + SEGMENT * tl.program_id(1)
    start, size, width = tl.load(segment), tl.load(segment + 1).to(tl.int32), tl.load(segment + 2).to(tl.int32)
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
            piece = piece_of(element, start + first, start + last, cuts, pieces)
            place = place_of(total, piece, element)
            value = tl.load(place, inside, 0.0)
            for term in range(terms):
                scales = tl.load(messages + term).to(tl.pointer_type(tl.float32))
                codes = (scales + chunks).to(tl.pointer_type(tl.uint8)) + tl.load(segment + 4)
                code = tl.load(codes + byte, byte < room, 0).to(tl.int32) >> (8 // PLANES * plane)
                scale = tl.load(scales + tl.load(segment + 3) + within // width)
                value += said(code & ((1 << 8 // PLANES) - 1), LEVELS) * (scale * tl.load(units + term))
            tl.store(place, value, inside)
            square += tl.where(inside, value * value, 0.0)
    tl.store(squares + tl.program_id(1) * tl.num_programs(0) + tl.program_id(0), tl.sum(square, 0))


@triton.jit
def uniform(seed: tl.tensor, counters: tl.tensor, out: tl.tensor, BLOCK: tl.constexpr) -> None:
    """Four numbers in [0, 1) from each of the counters 0, 1, ... (compression/philox.py). Programs: BLOCK counters."""
    counter = tl.program_id(0) * BLOCK + tl.arange(0, BLOCK)
    a, b, c, d = tl.randint4x(seed, counter)
    place, inside = out + 4 * counter.to(tl.int64), counter < counters
    tl.store(place, (a.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)
    tl.store(place + 1, (b.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)
    tl.store(place + 2, (c.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)
    tl.store(place + 3, (d.to(tl.uint32, bitcast=True) >> 8).to(tl.float32) * 2**-24, inside)


# Adam's moments. Here a vector is the addresses of its pieces, and a program works on a stretch of one of them.


@triton.jit
def stretch_of(stretches: tl.tensor) -> tuple[tl.tensor, tl.tensor, tl.tensor]:
    """This program's piece, and its first element and end in it."""
    row = stretches + 3 * tl.program_id(0)
    return tl.load(row), tl.load(row + 1), tl.load(row + 2)


@triton.jit
def products(stretches: tl.tensor, g: tl.tensor, m: tl.tensor, sums: tl.tensor, BLOCK: tl.constexpr) -> None:
    """<g, m>, ||g||^2 and ||m||^2 of each stretch."""
    piece, begin, end = stretch_of(stretches)
    both = tl.zeros((BLOCK,), tl.float32)
    of_g, of_m = tl.zeros_like(both), tl.zeros_like(both)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        gradient = tl.load(place_of(g, piece, element), element < end, 0.0)
        moment = tl.load(place_of(m, piece, element), element < end, 0.0)
        both += gradient * moment
        of_g += gradient * gradient
        of_m += moment * moment
    row = sums + 3 * tl.program_id(0)
    tl.store(row, tl.sum(both, 0))
    tl.store(row + 1, tl.sum(of_g, 0))
    tl.store(row + 2, tl.sum(of_m, 0))


@triton.jit
def totals(firsts: tl.tensor, partial: tl.tensor, sums: tl.tensor, BLOCK: tl.constexpr) -> None:
    """The three sums of a piece, from those of its stretches. Programs: pieces."""
    begin, end = tl.load(firsts + tl.program_id(0)), tl.load(firsts + tl.program_id(0) + 1)
    for column in range(3):
        total = tl.zeros((BLOCK,), tl.float32)
        for first in range(begin, end, BLOCK):
            row = first + tl.arange(0, BLOCK)
            total += tl.load(partial + 3 * row + column, row < end, 0.0)
        tl.store(sums + 3 * tl.program_id(0) + column, tl.sum(total, 0))


@triton.jit
def add_squares(
    stretches: tl.tensor, v: tl.tensor, m: tl.tensor, g: tl.tensor,
    of_v: tl.tensor, of_m: tl.tensor, of_g: tl.tensor, least: tl.tensor, skipped: tl.tensor | None, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0)"""
    piece, begin, end = stretch_of(stretches)
    if skipped is not None:
        end = tl.where(tl.load(skipped) != 0, begin, end)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        inside, place = element < end, place_of(v, piece, element)
        gradient = tl.load(place_of(g, piece, element), inside, 0.0)
        moment = tl.load(place_of(m, piece, element), inside, 0.0)
        change = tl.minimum(of_g * gradient * gradient + least, 0.0) + of_m * moment * moment
        tl.store(place, of_v * tl.load(place, inside, 0.0) + change, inside)


@triton.jit
def pull(
    stretches: tl.tensor, x: tl.tensor, m: tl.tensor, v: tl.tensor, z: tl.tensor,
    rate: tl.tensor, bound: tl.tensor, factor: tl.tensor | None, ahead: tl.tensor, most: tl.tensor, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """What `Moments` in cpu.py says; x stays where it is 0."""
    piece, begin, end = stretch_of(stretches)
    if factor is not None:
        inverse = tl.load(factor)
        rate, ahead = rate * inverse, ahead / tl.where(inverse == 0, 1.0, inverse)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        inside, of_x, of_m = element < end, place_of(x, piece, element), place_of(m, piece, element)
        move = tl.minimum(tl.maximum(rate * tl.load(place_of(z, piece, element), inside, 0.0), -bound), bound)
        root = tl.sqrt(tl.abs(tl.load(place_of(v, piece, element), inside, 0.0)))
        moment, value = tl.load(of_m, inside, 0.0), tl.load(of_x, inside, 0.0)
        limit = tl.maximum(tl.abs(moment), most * root)
        tl.store(of_m, tl.minimum(tl.maximum(moment - root * move, -limit), limit), inside)
        tl.store(of_x, value + ahead * move, inside & (value != 0))


@triton.jit
def follow(
    stretches: tl.tensor, x: tl.tensor, u: tl.tensor, z: tl.tensor,
    decay: tl.tensor, rate: tl.tensor, ahead: tl.tensor, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """What `Drift` in cpu.py says; x stays where it is 0."""
    piece, begin, end = stretch_of(stretches)
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        inside, of_x, of_u = element < end, place_of(x, piece, element), place_of(u, piece, element)
        late = tl.load(place_of(z, piece, element), inside, 0.0)
        drift, value = tl.load(of_u, inside, 0.0), tl.load(of_x, inside, 0.0)
        tl.store(of_x, value + (rate * drift + ahead * late), inside & (value != 0))
        tl.store(of_u, decay * drift + late, inside)
