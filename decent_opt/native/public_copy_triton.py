"""The Triton kernels of `compression/public_copy.py`. They match its torch code only with `enable_fp_fusion=False`.

segments    for each one: its first program of `publish`, its length, the rank of its threshold in the sample (0 for
            none), and the addresses of its weights, residual, probe and earlier weights
decisions   for each one: the bits of its threshold, and whether it keeps its residual
"""

from __future__ import annotations

import triton
import triton.language as tl

from decent_opt.native.triton_kernels import BFLOAT16, if_nonzero, kernel, load, rounded, store

COLUMNS = tl.constexpr(7)
SAMPLE = tl.constexpr(1024)
PROBE = tl.constexpr(64)
JITTER = tl.constexpr(2654435761)
INFINITY = tl.constexpr(0x7F800000)


@kernel
def decide(segments: tl.tensor, decisions: tl.tensor, dtype: tl.tensor, look_ahead: tl.tensor) -> None:
    """Store one segment's decisions, and the probe of the weights that `publish` will write."""
    row = segments + COLUMNS * tl.program_id(0)
    probe = tl.load(row + 5)
    probed, in_probe = _positions(tl.load(row + 1), PROBE)
    edit = load(tl.load(row + 6), probed, in_probe, dtype) - load(probe, tl.arange(0, PROBE), in_probe, dtype)
    residual = load(tl.load(row + 4), probed, in_probe, BFLOAT16)
    zero = tl.full((), 0, tl.int32)
    reach = tl.max(_step(row, probed, in_probe, dtype, look_ahead, zero, zero)[2]).to(tl.float32, bitcast=True)
    has_residual = (tl.max(_magnitude(edit)) <= _magnitude(tl.max(tl.abs(residual)) + reach)).to(tl.int32)

    kept = tl.load(row + 2)
    threshold = 0
    if kept > 0:  # Find the largest value that so many moves reach, bit by bit.
        sampled, in_sample = _positions(tl.load(row + 1), SAMPLE)
        sizes = _step(row, sampled, in_sample, dtype, look_ahead, threshold, has_residual)[2]
        for bit in range(31):
            candidate = threshold | (0x40000000 >> bit)
            threshold = tl.where(tl.sum((sizes >= candidate).to(tl.int32)) >= kept, candidate, threshold)
    tl.store(decisions + 2 * tl.program_id(0), threshold)
    tl.store(decisions + 2 * tl.program_id(0) + 1, has_residual)

    weights = _step(row, probed, in_probe, dtype, look_ahead, threshold, has_residual)[0]
    tl.debug_barrier()  # several threads have read each element of the probe
    store(probe, tl.arange(0, PROBE), weights, in_probe, dtype)


@kernel
def publish(
    segments: tl.tensor, decisions: tl.tensor, dtype: tl.tensor, look_ahead: tl.tensor, count: tl.tensor,
    STRETCH: tl.constexpr, BLOCK: tl.constexpr,
) -> None:  # fmt: skip
    """Update one stretch of the weights and of the residual."""
    index = 0
    while count > 1:  # a binary search for this program's segment
        middle = index + count // 2
        index = tl.where(tl.load(segments + COLUMNS * middle) <= tl.program_id(0), middle, index)
        count -= count // 2
    row = segments + COLUMNS * index
    threshold = tl.load(decisions + 2 * index)
    has_residual = tl.load(decisions + 2 * index + 1)
    begin = (tl.program_id(0) - tl.load(row)) * STRETCH
    end = tl.minimum(begin + STRETCH, tl.load(row + 1))
    for first in range(begin, end, BLOCK):
        element = first + tl.arange(0, BLOCK)
        inside = element < end
        weights, residual, _ = _step(row, element, inside, dtype, look_ahead, threshold, has_residual)
        store(tl.load(row + 3), element, weights, inside & (weights == weights), dtype)  # A NaN keeps its bits.
        store(tl.load(row + 4), element, residual, inside, BFLOAT16)


@triton.jit
def _step(
    row: tl.tensor, element: tl.tensor, inside: tl.tensor, dtype: tl.tensor, look_ahead: tl.tensor,
    threshold: tl.tensor, has_residual: tl.tensor,
) -> tuple[tl.tensor, tl.tensor, tl.tensor]:  # fmt: skip
    """Return the new weights, the new residual, and the magnitude of Q's argument."""
    weights = load(tl.load(row + 3), element, inside, dtype)
    before = load(tl.load(row + 6), element, inside, dtype)
    update = weights - before
    lag = update + load(tl.load(row + 4), element, if_nonzero(inside, has_residual), BFLOAT16)
    move = lag + update * look_ahead
    move = tl.where((update != 0) & (_magnitude(move) < INFINITY), move, 0.0)
    moved = rounded(tl.where(_magnitude(move) >= threshold, before + move, before), dtype)
    weights = tl.where(_magnitude(lag) < INFINITY, moved, weights)
    residual = rounded(lag - (weights - before), BFLOAT16)
    return weights, tl.where(_magnitude(residual) < INFINITY, residual, 0.0), _magnitude(move)


@triton.jit
def _positions(numel: tl.tensor, COUNT: tl.constexpr) -> tuple[tl.tensor, tl.tensor]:
    count = tl.minimum(numel, COUNT)
    part = tl.arange(0, COUNT).to(tl.int64)
    return part * numel // count + (part * JITTER >> 8) % (numel // count), part < count


@triton.jit
def _magnitude(value: tl.tensor) -> tl.tensor:
    """Return integers that are ordered like the absolute values, with NaN as the largest."""
    return value.to(tl.int32, bitcast=True) & 0x7FFFFFFF
