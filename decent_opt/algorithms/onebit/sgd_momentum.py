"""Momentum correction for SGD in 1-bit sync: offset the part of the momentum that only this worker has.

A worker's momentum contains the noise of its last ten batches, and would lead it away from the other workers step after
step. The correction would always arrive one round late, and sign compression lags behind a steady direction.

The pending correction late_k (`exchange.py`) is the difference between the mean update and the worker's own, and with
momentum beta that difference persists. Each worker keeps a decaying sum u_k of its past corrections, called the drift.
After late_k has been added to the parameters x_k, p steps after the previous round, the worker applies

    x_k <- x_k + pull beta^p (u_k + AHEAD late_k)
    u_k <- beta^p u_k + late_k

This needs no communication, and applies to the parameters that `torch.optim.SGD` steps with momentum. Elements of x_k
that are 0 stay 0 (`buckets/fused_ops.py`). The late_k sum to 0 over the workers, apart from the reducers'
error-feedback residuals. The workers' average therefore moves as before, but is offset by a few times those residuals.

`first_moment.py` does the same for Adam inside its first moment, which takes no extra memory but divides by the
learning rate. Adam's second moment bounds the result. SGD has no such bound, so a correction made at a learning rate of
nearly 0 would be far too large after a warm-up. The drift is in the units of the parameters, so it works with any
learning-rate schedule.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.adam.detect import has_plain_parameters, stepping_optimizer
from decent_opt.buckets.bucket import Bucket, piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.fused_ops import add_but_to_zeros_, sample_bucket, suits_triton, values_of
from decent_opt.native import cpu, gpu
from decent_opt.native.cpu import Drift
from decent_opt.state.optimizer_state import COPY, DRIFT, like
from decent_opt.state.param_groups import ROUND, period_now
from decent_opt.state.replica import Replica

logger = logging.getLogger(__name__)

# Weight of the latest correction. Weights that are set manually after each step, for example by a mask, have already
# lost the step that late_k takes back. At 1 / (1 + beta) or more, they would oscillate with growing amplitude.
AHEAD = 0.4


def follow_(drifts: Sequence[Drift | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    """Apply the momentum correction to the parameters of a bucket and update their drifts, in place.

    Args:
        drifts: The drift of each piece of the bucket, or None to skip a piece. At least one must not be None.
        late: The pending correction of each piece.
    """
    if bucket.is_native:
        cpu.pull_moments_(drifts, late, bucket.pieces)
    elif suits_triton(bucket) and has_kernels(bucket.device):
        gpu.correct_(bucket.pieces, bucket.remainders, late, 0.0, drifts)
    else:
        _follow_in_torch_(drifts, late, bucket)


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernel for `follow_` is usable on `device`.

    The first call compiles the kernel and synchronizes with the device.
    """
    return gpu.usable(device, _alike)


class SGDMomentumCorrection:
    """Keep the drifts of a replica in its optimizer state and compute the coefficients that `follow_` applies.

    Args:
        replica: The parameters and the optimizers that step them.
        pull: The option `momentum_pull`.
    """

    def __init__(self, replica: Replica, pull: float) -> None:
        self._replica = replica
        self._pull = pull
        self._mixed: list[tuple[Tensor, float] | None] = []  # (u, beta^p) for each exchanged parameter.

    def begin_round(self) -> None:
        """Create or drop drifts and refresh their decay rates before a round applies its correction.

        The parameters may have changed since the last round, and a scheduler may have changed the momentum.
        """
        optimizer = self._replica.optimizer
        period = period_now(optimizer.param_groups[0])
        decays = {id(p): beta**period for group, beta in groups_with_momentum(self._replica) for p in group["params"]}
        self._mixed = []
        for p in self._replica.mixed.values():
            entries = optimizer.state[p]
            if id(p) not in decays:
                entries.pop(DRIFT, None)
            elif DRIFT not in entries:
                entries[DRIFT] = like(p, torch.promote_types(p.dtype, torch.float32))
            self._mixed.append((entries[DRIFT], decays[id(p)]) if DRIFT in entries else None)

    def warn_if_lost(self) -> None:
        """Log a warning if the state that was just loaded lacks the drifts.

        A loader that reads only the entries of a new optimizer drops them. A new optimizer has no drifts, because
        checkpoints of runs that gossip with neighbors would not match its state otherwise.
        """
        optimizer = self._replica.optimizer
        keys = {key for entries in optimizer.state.values() for key in entries}
        if optimizer.param_groups[0][ROUND] > 1 and COPY in keys and DRIFT not in keys:
            logger.warning(
                "The loaded state lacks %s, so training continues but the resume is not bit-exact. "
                "torch.distributed.checkpoint loads only the entries that a new optimizer has. Use "
                "decent_opt.checkpoint.save and load to keep all of them.",
                DRIFT,
            )

    def for_bucket(self, state: BucketState) -> list[Drift | None]:
        """Return the drift and coefficients for each piece of a bucket, or None for a piece without momentum."""
        return [self._drift(*span) for span in state.bucket.spans]

    def _drift(self, index: int, start: int, stop: int) -> Drift | None:
        if (entry := self._mixed[index]) is None:
            return None
        u, decay = entry
        return Drift(piece_of(u, start, stop), decay, self._pull * decay, self._pull * decay * AHEAD)


def groups_with_momentum(replica: Replica) -> list[tuple[dict[str, Any], float]]:
    """Return `(group, beta)` for each parameter group whose momentum beta is strictly between 0 and 1.

    The list is empty unless all optimizers are SGD and no parameter is a DTensor.
    """
    stepping = list(map(stepping_optimizer, replica.stepping))
    if not (all(isinstance(optimizer, torch.optim.SGD) for optimizer in stepping) and has_plain_parameters(replica)):
        return []
    groups = (group for optimizer in replica.stepping for group in optimizer.param_groups)
    betas = (float(group.get("momentum", 0)) for optimizer in stepping for group in optimizer.param_groups)
    return [(group, beta) for group, beta in zip(groups, betas, strict=True) if 0 < beta < 1]


def _alike(device: torch.device) -> bool:
    """Return whether the Triton kernel matches the PyTorch implementation on sample data."""
    found: list[Tensor] = []
    expected: list[Tensor] = []
    for dtype in gpu.DTYPES:
        for results in (found, expected):
            bucket = sample_bucket(dtype, device)
            _, u, late = gpu.samples(3, device)
            drifts = [Drift(piece, 0.9, 0.5, 0.2) for piece in u]
            if results is expected:
                _follow_in_torch_(drifts, late, bucket)
            else:
                gpu.correct_(bucket.pieces, bucket.remainders, late, 0.0, drifts)
            results += [values_of(bucket), *u]
    return gpu.are_close(found, expected)


def _follow_in_torch_(drifts: Sequence[Drift | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    """Implement `follow_` with PyTorch operations."""
    rows = [(*drift, piece) for drift, piece in zip(drifts, late, strict=True) if drift is not None]
    u, decays, rates, aheads, pieces = (list(column) for column in zip(*rows, strict=True))
    moves = list(torch._foreach_mul(u, rates))
    torch._foreach_add_(moves, torch._foreach_mul(pieces, aheads))
    add_but_to_zeros_(bucket, moves, [drift is not None for drift in drifts])
    torch._foreach_mul_(u, decays)
    torch._foreach_add_(u, pieces)
