"""With a common model, Adam's first moments are pulled to their mean. Nothing is sent for it.

A worker's own first moment holds the noise of its last ten batches, and whatever its data have that the others' have
not. So its steps are sqrt(n) times as long as DDP's, and the next gradient is taken that far from the workers' mean.
But late_k = b - q_k says how far the mean step was from the own one, and a step is -lr m / sqrt(v). In p steps:

    mbar - m_k = -sqrt(v) late_k / (p lr)

    m_k <- m_k - pull sqrt(v) clamp(late_k / (p lr), sqrt(n))            whenever late_k is added to x_k

The late_k sum to 0 over the workers, but for what owners owe, so their mean moment stays that of DDP. The bound is the
size of one gradient. It is for a late_k that no step has made: of weights that were set by hand, or of rounding where
the learning rate is nearly 0.

Adam does not step a parameter that has no gradient, so what is handed to such a worker would be missing from the mean
step. Its message says so (`message.flag_idle`), and in this round nobody pulls in that bucket.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from decent_opt.gossip.bucket_state import BucketState
from decent_opt.native import calls as native
from decent_opt.native.calls import Moments


class FirstMoments(Protocol):
    """Adam's first moments on this worker."""

    def of(self, state: BucketState) -> list[Moments | None]:
        """For each piece of a bucket; None where there is nothing to pull."""
        ...

    def is_idle(self, state: BucketState) -> bool:
        """Has the last step left out a parameter of this bucket?"""
        ...


def pull_(moments: Sequence[Moments | None], late: Sequence[Tensor]) -> None:
    """m <- m - sqrt(v) clamp(rate late, bound), piece by piece; one at least has moments."""
    found = [(*one, piece) for one, piece in zip(moments, late, strict=True) if one is not None]
    m, v, rates, bounds, factors, pieces = (list(column) for column in zip(*found, strict=True))
    if m[0].device.type == "cpu" and m[0].dtype == torch.float32 and native.available():
        native.pull_moments_(moments, late)
        return
    moves = torch._foreach_mul(pieces, rates)
    for factor in {id(one): one for one in factors if one is not None}.values():
        torch._foreach_mul_([move for move, its in zip(moves, factors, strict=True) if its is factor], factor)
    torch._foreach_clamp_max_(moves, bounds)
    torch._foreach_clamp_min_(moves, [-bound for bound in bounds])
    if m[0].dtype != moves[0].dtype:  # with two dtypes an accelerator would take a kernel for each piece
        moves = torch.cat(moves).to(m[0].dtype).split([len(piece) for piece in m])
    roots = torch._foreach_abs(v)
    torch._foreach_sqrt_(roots)
    torch._foreach_addcmul_(m, roots, moves, value=-1)
