"""Keeps the drifts that `gossip/drift.py` works on, for the parameters that torch's SGD steps with a momentum."""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.adam.local_correction import stepping_optimizer
from decent_opt.algorithms.onebit.drift import AHEAD
from decent_opt.algorithms.onebit.second_moment import can_have_common_moments
from decent_opt.buckets.bucket import piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.native.calls import Drift
from decent_opt.state.optimizer_state import COPY, DRIFT, like
from decent_opt.state.param_groups import ROUND, period_now
from decent_opt.state.replica import Replica

logger = logging.getLogger(__name__)


class Drifts:
    """Of a replica.

    Args:
        pull: `momentum_pull`.
    """

    def __init__(self, replica: Replica, pull: float) -> None:
        self._replica, self._pull = replica, pull
        self._mixed: list[tuple[Tensor, float] | None] = []  # u and beta^p

    def look(self) -> None:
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

    def of(self, state: BucketState) -> list[Drift | None]:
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
    if not (all(isinstance(one, torch.optim.SGD) for one in stepping) and can_have_common_moments(replica)):
        return []
    groups = (group for one in replica.stepping for group in one.param_groups)
    betas = (float(group.get("momentum", 0)) for one in stepping for group in one.param_groups)
    return [(group, beta) for group, beta in zip(groups, betas, strict=True) if 0 < beta < 1]
