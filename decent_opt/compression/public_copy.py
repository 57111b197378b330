"""CPD's public copy with a look-ahead: decide which weights move after an optimizer's step, and how far.

    1. u = w - (w before the step)
    2. r += u                               the residual: the optimizer's trajectory minus the weights
    3. move = Q(r + k u)                    Q keeps the largest `share` of a segment, by a threshold from a sample
    4. w = (w before the step) + move;  r -= move

A weight whose update is zero does not move. A non-finite update stays in the weight, and clears its residual.

The residual is also cleared if the script has changed a segment by more than it and one move, as by loading a
checkpoint. A mask or a clamp only undoes a move. This is decided by content, because replicas must agree on it even if
only one of them has called `load_state_dict`.

Each operation is rounded on its own, and no result depends on the order of a sum. Replicas therefore stay bit-identical
whether they run the torch code, `native/public_copy.c` or `native/public_copy_triton.py`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from ctypes import c_float, c_int64, c_void_p
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.compression.base import wide
from decent_opt.errors import DecentError
from decent_opt.native import cpu, gpu

SAMPLE = 1024  # elements of a segment that determine its threshold
PROBE = 64  # elements of a segment that reveal a script's edits
_JITTER = 2654435761  # A regular stride could sample a single column.
_CHUNK = 2**17  # elements that the torch code processes at once, which bounds its scratch memory
_GPU_CHUNK = 2**24


class Segment(NamedTuple):
    """This rank's part of one parameter. All tensors are flat, contiguous, nonempty and on one device.

    Attributes:
        residual: In bfloat16.
        probe: The weights at `positions(len(weights), PROBE)` after the previous step.
    """

    weights: Tensor
    residual: Tensor
    probe: Tensor


def publish_(segments: Sequence[Segment], before: Tensor, look_ahead: float, share: float) -> None:
    """Run steps 1 to 4 on segments of one dtype and device. `before` has their earlier weights, concatenated."""
    if before.dtype in gpu.DTYPES and has_kernels(before.device):
        _publish_in_triton_(segments, before, look_ahead, share)
    elif before.dtype == torch.float32 and before.is_cpu and cpu.available():
        _publish_in_c_(segments, before, look_ahead, share)
    else:
        publish_in_torch_(segments, before, look_ahead, share)
    torch.autograd.graph.increment_version([segment.weights for segment in segments])


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernels are usable on `device`. The first call compiles and tests them."""
    return gpu.usable(device, _self_test)


def publish_in_torch_(segments: Sequence[Segment], before: Tensor, look_ahead: float, share: float) -> None:
    """Like `publish_`, but without the kernels."""
    dtype = wide(before.dtype)
    chunk = _CHUNK if before.is_cpu else _GPU_CHUNK
    sizes = [len(segment.weights) for segment in segments]
    for (weights, residual, probe), old in zip(segments, before.split_with_sizes(sizes), strict=True):
        probed = positions(len(weights), PROBE, weights.device)
        edit = (old[probed].to(dtype) - probe).abs().max()
        _, reach = _lag_and_move(weights[probed], old[probed], 0.0, look_ahead)
        residual.masked_fill_(~(edit <= residual[probed].abs().max() + reach.abs().max()), 0)

        sampled = positions(len(weights), SAMPLE, weights.device)
        _, moves = _lag_and_move(weights[sampled], old[sampled], residual[sampled], look_ahead)
        threshold = moves.abs().topk(math.ceil(share * len(moves))).values[-1] if share < 1 else 0.0

        for w, w_old, r in zip(weights.split(chunk), old.split(chunk), residual.split(chunk), strict=True):
            lag, move = _lag_and_move(w, w_old, r, look_ahead)
            moved = torch.where(move.abs() >= threshold, w_old + move, w_old)
            w.copy_(torch.where(lag.isfinite(), moved.to(w.dtype), w))
            r.copy_(lag - (w.to(dtype) - w_old)).nan_to_num_(0, 0, 0)
        probe.copy_(weights[probed])


@lru_cache(maxsize=1024)
def positions(numel: int, count: int, device: torch.device) -> Tensor:
    """Return one fixed index from each of `count` equal parts of a segment, or all indices if it is shorter."""
    count = min(count, numel)
    parts = torch.arange(count, device=device)
    return parts * numel // count + (parts * _JITTER >> 8) % (numel // count)


def _lag_and_move(
    weights: Tensor, before: Tensor, residual: Tensor | float, look_ahead: float
) -> tuple[Tensor, Tensor]:
    """Return r + u, and the argument of Q."""
    update = weights.to(wide(weights.dtype)) - before
    lag = update + residual
    return lag, (lag + update * look_ahead).masked_fill_(update == 0, 0).nan_to_num_(0, 0, 0)


def _kernel_arguments(segments: Sequence[Segment], before: Tensor, share: float) -> list[tuple[int, ...]]:
    """Return each segment's length, the rank of its threshold in the sample (0 for none), and its four addresses."""
    rows = []
    sizes = [segment.weights.numel() for segment in segments]
    for segment, numel, old in zip(segments, sizes, before.split_with_sizes(sizes), strict=True):
        if (found := segment.residual.numel()) != numel:  # A kernel would write past its end.
            raise DecentError(f"A parameter must keep its size with sparse, got {numel} elements after {found}.")
        kept = math.ceil(share * min(numel, SAMPLE)) if share < 1 else 0
        rows.append((numel, kept, *map(Tensor.data_ptr, (*segment, old))))
    return rows


def _publish_in_c_(segments: Sequence[Segment], before: Tensor, look_ahead: float, share: float) -> None:
    for numel, kept, *addresses in _kernel_arguments(segments, before, share):
        cpu.kernel("publish", None)(c_int64(numel), c_int64(kept), c_float(look_ahead), *map(c_void_p, addresses))


def _publish_in_triton_(segments: Sequence[Segment], before: Tensor, look_ahead: float, share: float) -> None:
    from decent_opt.native import public_copy_triton as kernels  # imported lazily, since Triton is optional

    numbers: list[int] = []
    programs = 0
    for row in _kernel_arguments(segments, before, share):
        numbers += programs, *row
        programs += -(-row[0] // gpu.STRETCH)
    table = gpu.upload(numbers, torch.int64, before.device)  # not cached, since any step may have new addresses
    decisions = before.new_empty(len(segments), 2, dtype=torch.int32)
    arguments = table, decisions, gpu.DTYPES.index(before.dtype), float(look_ahead)
    options = {"num_warps": 8, "enable_fp_fusion": False}
    with gpu.on(before.device):
        kernels.decide[(len(segments),)](*arguments, **options)
        kernels.publish[(programs,)](*arguments, len(segments), STRETCH=gpu.STRETCH, BLOCK=gpu.BLOCK, **options)


def _self_test(device: torch.device) -> bool:
    """Compare the Triton kernels with the torch code, on segments of which the last was edited."""

    def run(publish: Callable[..., None], dtype: torch.dtype) -> Tensor:
        weights, residuals, before = gpu.samples(3, device, dtype)
        probes = [old[positions(len(old), PROBE, device)] for old in before]
        probes[-1].add_(100)
        segments = list(map(Segment, weights, map(Tensor.bfloat16, residuals), probes))
        publish(segments, torch.cat(before), 4.9, 0.3)
        return torch.cat([tensor.float() for segment in segments for tensor in segment])

    return all(torch.equal(run(_publish_in_triton_, dtype), run(publish_in_torch_, dtype)) for dtype in gpu.DTYPES)
