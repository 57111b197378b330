"""Tables whose rows are mostly seen by one worker at a time, such as the embeddings of rare tokens or items.

The corrections of Adam's moments assume that all workers have a similar second moment v. For such a row, only the
worker that saw it has one until the next second-moment sync. Two things therefore change for these tables:

1. They get no momentum correction. The worker would give its momentum away, and the others, whose v is 0, would take
   none.
2. The weight of g^2 in the estimate of `second_moment.py` is multiplied, row by row, by

       (h + 1 / n) / (h + 1)          h = sum(v) / ((1 - beta2) w sum(g^2))

   where w is that weight, and h counts how many such gradients the row's v remembers. DDP accumulates (g / n)^2 for a
   row that one of n workers sees. With h = 0 so does this worker, and its step is n times as long as DDP's, which makes
   the mean step right. Rows that are seen often keep the usual weight.

The workers find these tables once, by comparing which rows have a gradient before round `LOOK_AT`.
"""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.state.param_groups import RARE_ROWS, ROUND, in_force
from decent_opt.state.replica import Replica

logger = logging.getLogger(__name__)

LOOK_AT = 16  # By this round, a GradScaler has usually stopped overflowing.
LEAST_ROWS = 1024  # The rows of smaller tables are all seen again soon.
MOST_SEEN = 0.25  # The largest share of a table's rows that a worker sees in a step, on average.
LEAST_ALONE = 0.5  # The smallest share of those rows that no other worker sees in the same step.


class RareRowFinder:
    """Finds the tables with rare rows, and records their positions in their parameter groups."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._seen: dict[int, Tensor] = {}  # Which rows had a gradient, by parameter id.

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record which rows have a gradient. With several optimizers, gradients may be cleared before the round."""
        if in_force(self._replica.optimizer)[ROUND] != LOOK_AT:
            return
        for group in optimizer.param_groups:
            for p in filter(_is_table, group["params"]):
                if p.grad is not None and not p.grad.is_sparse:
                    self._seen[id(p)] = p.grad.any(dim=1)

    def compare(self, transport: Transport, round: int) -> None:
        """In round `LOOK_AT`, compare the workers' rows. That call is collective and synchronizes with the host."""
        if round != LOOK_AT:
            return
        seen = self._seen
        self._seen = {}
        tables = {name: p for name, p in self._replica.mixed.items() if _is_table(p)}
        if not tables:
            return
        device = self._replica.device
        flags = [seen.get(id(p), p.new_zeros(len(p))).to(device, torch.float32) for p in tables.values()]
        shares = torch.cat(flags)
        transport.average_([shares])
        counts = (shares * transport.size).round().cpu().split([len(p) for p in tables.values()])
        names = [name for name, count in zip(tables, counts, strict=True) if _are_rare(count, transport.size)]
        rare = {id(tables[name]) for name in names}
        for group in self._replica.optimizer.param_groups:
            if positions := [str(position) for position, p in enumerate(group["params"]) if id(p) in rare]:
                group[RARE_ROWS] = ",".join(positions)
        if names and transport.rank == 0:
            logger.info(
                "Most rows of %s get a gradient on only one worker at a time; Adam's corrections account for this",
                names,
            )


def tables_in(group: dict[str, Any]) -> set[int]:
    """Return the ids of a parameter group's tables with rare rows."""
    positions = group.get(RARE_ROWS)
    if not positions:
        return set()
    wanted = set(map(int, positions.split(",")))
    return {id(p) for position, p in enumerate(group["params"]) if position in wanted and _is_table(p)}


def rescaled(g: Tensor, v: Tensor, workers: int, beta2: float, weight: float, least_weight: float) -> Tensor:
    """Return the gradient to pass to `prepare_` in place of g, so that each row's g^2 gets its own weight.

    `prepare_` subtracts the share 1 - `weight` of the square that it is given, and Adam's step adds all of g^2.
    """
    added = torch.linalg.vector_norm(g, dim=1, dtype=torch.promote_types(g.dtype, torch.float32)).square()
    added *= (1 - beta2) * weight
    history = v.sum(dim=1, dtype=added.dtype)
    factor = ((history + added / workers) / (history + added)).nan_to_num(nan=1.0)
    row_weight = (weight * factor).clamp(min=least_weight, max=weight)
    return g * ((1 - row_weight) / (1 - weight)).sqrt().to(g.dtype)[:, None]


def _is_table(parameter: Tensor) -> bool:
    return parameter.dim() == 2 and len(parameter) >= LEAST_ROWS and not parameter.is_complex()


def _are_rare(counts: Tensor, workers: int) -> bool:
    """Return whether a table has rare rows, given how many workers saw each row in one step."""
    seen = float(counts.sum())
    alone = float((counts == 1).sum())
    return seen <= MOST_SEEN * workers * len(counts) and alone > LEAST_ALONE * seen
