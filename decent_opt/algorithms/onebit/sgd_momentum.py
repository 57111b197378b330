"""Keeps the drifts that `gossip/drift.py` works on, for the parameters that torch's SGD steps with a momentum.

With a common model, a worker with SGD makes up for the part of its momentum that is its own. Nothing is sent for it.

A worker's momentum holds the noise of its last ten batches, and would lead it away from the others step after step.
Each time it would hear of that a round late, and signs fall behind a move that keeps its direction. But late_k says
how far the mean step was from the own one, and with a momentum beta that goes on. So after late_k is added to x_k:

    x_k <- x_k + pull beta^p (u_k + AHEAD late_k);    u_k <- beta^p u_k + late_k        p steps after the last round

The late_k sum to 0 over the workers, but for what owners owe, so their average moves as before, but is a few times
that far off. As in `passes.py`, x stays where it is 0.

`momentum_pull.py` does the same for Adam inside its moment, which takes no memory but divides by the learning rate.
Adam's second moment bounds that. SGD has none: what was pulled at a rate of nearly 0 would be far too large after a
warm-up. The drift u is in the parameters' units, so rates may be what they like.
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
from decent_opt.buckets.fused_ops import add_but_to_zeros_
from decent_opt.native import cpu, gpu
from decent_opt.native.cpu import Drift
from decent_opt.state.optimizer_state import COPY, DRIFT, like
from decent_opt.state.param_groups import ROUND, period_now
from decent_opt.state.replica import Replica

AHEAD = 0.4
"""Weights that are set by hand after each step, as by a mask, lose the step that late_k takes back. From
1 / (1 + beta) on they would swing wider and wider."""


def follow_(drifts: Sequence[Drift | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    """Move x and u, piece by piece; one at least has a drift."""
    if bucket.is_native:
        cpu.pull_moments_(drifts, late, bucket.pieces)
    elif bucket.is_plain and has_kernels(bucket.device):
        gpu.follow_(drifts, late, bucket.pieces)
    else:
        _follow_in_torch_(drifts, late, bucket)


def has_kernels(device: torch.device) -> bool:
    """Triton's. The first call compiles them, and waits for the device."""
    return gpu.usable(device, _alike)


def _alike(device: torch.device) -> bool:
    (x, u, late), (same_x, same_u, _) = (gpu.samples(3, device) for _ in range(2))
    ours, theirs = ([Drift(piece, 0.9, 0.5, 0.2) for piece in pieces] for pieces in (u, same_u))
    gpu.follow_(ours, late, x)
    _follow_in_torch_(theirs, late, Bucket(torch.float32, device, same_x, numel=sum(map(len, x))))
    return torch.allclose(torch.cat(x + u), torch.cat(same_x + same_u), atol=1e-5)


def _follow_in_torch_(drifts: Sequence[Drift | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    found = [(*one, piece) for one, piece in zip(drifts, late, strict=True) if one is not None]
    u, decays, rates, aheads, pieces = (list(column) for column in zip(*found, strict=True))
    moves = list(torch._foreach_mul(u, rates))
    torch._foreach_add_(moves, torch._foreach_mul(pieces, aheads))
    add_but_to_zeros_(bucket, moves, [one is not None for one in drifts])
    torch._foreach_mul_(u, decays)
    torch._foreach_add_(u, pieces)


logger = logging.getLogger(__name__)


class SGDMomentumCorrection:
    """Of a replica.

    Args:
        pull: `momentum_pull`.
    """

    def __init__(self, replica: Replica, pull: float) -> None:
        self._replica, self._pull = replica, pull
        self._mixed: list[tuple[Tensor, float] | None] = []  # u and beta^p

    def begin_round(self) -> None:
        """Call it before a round mixes: parameters may be others, and a schedule may have changed the momentum."""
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
        """Call it after loading. A new optimizer has no drifts, since runs with neighbours would not fit its state."""
        optimizer = self._replica.optimizer
        keys = {key for entries in optimizer.state.values() for key in entries}
        if optimizer.param_groups[0][ROUND] > 1 and COPY in keys and DRIFT not in keys:
            logger.warning(
                "the loaded state lacks %s: the run goes on, but not to the bit. torch.distributed.checkpoint reads "
                "only the entries that a new optimizer has; decent_opt.checkpoint.save and load keep all",
                DRIFT,
            )

    def for_bucket(self, state: BucketState) -> list[Drift | None]:
        """For each piece of a bucket; None where there is no momentum."""
        return [self._drift(*span) for span in state.bucket.spans]

    def _drift(self, index: int, start: int, stop: int) -> Drift | None:
        if (found := self._mixed[index]) is None:
            return None
        u, decay = found
        return Drift(piece_of(u, start, stop), decay, self._pull * decay, self._pull * decay * AHEAD)


def groups_with_momentum(replica: Replica) -> list[tuple[dict[str, Any], float]]:
    """The parameter groups that have a beta between 0 and 1, each with it; none unless all optimizers are SGD."""
    stepping = list(map(stepping_optimizer, replica.stepping))
    if not (all(isinstance(one, torch.optim.SGD) for one in stepping) and has_plain_parameters(replica)):
        return []
    groups = (group for one in replica.stepping for group in one.param_groups)
    betas = (float(group.get("momentum", 0)) for one in stepping for group in one.param_groups)
    return [(group, beta) for group, beta in zip(groups, betas, strict=True) if 0 < beta < 1]
