"""CPD's public copy with a look-ahead: decide which weights move after an optimizer's step, and how far.

    1. u = w - (w before the step)
    2. r += u                               the residual: the optimizer's trajectory minus the weights
    3. move = Q(r + k u)                    Q keeps the largest `share` of a segment, by a threshold from a sample
    4. w = (w before the step) + move;  r -= move

A weight whose update is zero does not move. A non-finite update stays in the weight, and clears its residual.

The residual is also cleared if the script has changed a segment by more than it, as by loading a checkpoint. This is
decided by content, because replicas must agree on it even if only one of them has called `load_state_dict`.

Each operation is rounded on its own, so that all implementations keep replicas bit-identical.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.compression.base import wide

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
    publish_in_torch_(segments, before, look_ahead, share)


def publish_in_torch_(segments: Sequence[Segment], before: Tensor, look_ahead: float, share: float) -> None:
    """Like `publish_`, but without the kernels."""
    dtype = wide(before.dtype)
    chunk = _CHUNK if before.is_cpu else _GPU_CHUNK
    sizes = [len(segment.weights) for segment in segments]
    for (weights, residual, probe), old in zip(segments, before.split_with_sizes(sizes), strict=True):
        probed = positions(len(weights), PROBE, weights.device)
        edit = (old[probed].to(dtype) - probe).square().sum()
        residual.masked_fill_(~(edit <= residual[probed].to(dtype).square().sum()), 0)

        sampled = positions(len(weights), SAMPLE, weights.device)
        _, moves = _lag_and_move(weights[sampled], old[sampled], residual[sampled], look_ahead)
        threshold = moves.abs().topk(math.ceil(share * len(moves))).values[-1] if share < 1 else 0.0

        for w, w_old, r in zip(weights.split(chunk), old.split(chunk), residual.split(chunk), strict=True):
            lag, move = _lag_and_move(w, w_old, r, look_ahead)
            moved = torch.where(move.abs() >= threshold, w_old + move, w_old)
            w.copy_(torch.where(lag.isfinite(), moved, w))
            r.copy_(lag - (w.to(dtype) - w_old)).nan_to_num_(0, 0, 0)
        probe.copy_(weights[probed])


@lru_cache(maxsize=1024)
def positions(numel: int, count: int, device: torch.device) -> Tensor:
    """Return one fixed index from each of `count` equal parts of a segment, or all indices if it is shorter."""
    count = min(count, numel)
    parts = torch.arange(count, device=device)
    return parts * numel // count + (parts * _JITTER >> 8) % (numel // count)


def _lag_and_move(weights: Tensor, before: Tensor, residual: Tensor, look_ahead: float) -> tuple[Tensor, Tensor]:
    """Return r + u, and the argument of Q."""
    update = weights.to(wide(weights.dtype)) - before
    lag = update + residual
    return lag, (lag + update * look_ahead).masked_fill_(update == 0, 0).nan_to_num_(0, 0, 0)
