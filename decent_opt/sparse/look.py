"""The look that precedes any delay of a replica's gradients: is this an ordinary step, and for which matrices?

Each rank fills a small table, and all decide alike from its exact mean. A step is ordinary if

    - on all ranks, the latest steps were regular                                                  `regularity.py`
    - the gradients' norm is finite, and at most `OUTLIER` times the lowest of the latest steps

A matrix is *masked* if a low-rank part would fill zeros that the script may rely on: if all ranks have the same zeros,
or if any rank has many outside its zero rows and columns. The zeros of embeddings and of ReLUs differ between the ranks
and fill whole rows or columns, and terms that cancel leave few.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.compression.base import wide
from decent_opt.native import gpu
from decent_opt.native.passes_table import Group

OUTLIER = 2.5
SCATTERED_ZEROS = 0.01  # of the elements outside zero rows and columns
_LATEST_STEPS = 8


class Flags(NamedTuple):
    """What one rank knows about its script, or after the mean, the share of the ranks for which it holds.

    Attributes:
        is_irregular: Too few of the latest steps were regular.
        has_restarted: The optimizer or the weights have been replaced since the previous look.
        has_applied_all: No sliced gradient has been discarded since then.
    """

    is_irregular: float
    has_restarted: float
    has_applied_all: float


class Seen(NamedTuple):
    """What the ranks have seen of one matrix.

    Attributes:
        square: The mean of their squared norms, without the loss scale.
    """

    square: float
    is_used: bool
    is_masked: bool


def own_table(group: Group, flags: Flags, others: Sequence[Tensor] = ()) -> Tensor:
    """Return this rank's table for a group whose first pass has run. This does not wait for a GPU.

    Args:
        others: Gradients that are never sliced. If one is not finite, neither are the norms. In fp16, a thin head often
            overflows alone, and the loss scaler then skips the step.
    """
    device = group.counts.device
    gradients = [entry.gradient for entry in group.entries]
    norms = torch.stack(torch._foreach_norm(gradients, dtype=wide(gradients[0].dtype))).double() / group.loss_scale
    if others:
        norms.add_(torch.stack(torch._foreach_norm(list(others), math.inf)).max() * 0)
    nonzeros, rows, columns, hashes = group.counts.double().unbind(1)
    sizes = gpu.table(tuple(gradient.numel() for gradient in gradients), torch.float64, device)
    marks = (hashes + 1) * (nonzeros < sizes)
    is_scattered = nonzeros < (1 - SCATTERED_ZEROS) * rows * columns
    header = gpu.table(tuple(map(float, flags)), torch.float64, device)
    return torch.cat([header, norms.square(), nonzeros, is_scattered, marks, marks.square()])


def read(mean: Tensor, ranks: int) -> tuple[Flags, list[Seen]]:
    """Interpret the mean of the ranks' tables, in host memory."""
    header = len(Flags._fields)
    seen = []
    for square, nonzeros, scattered, mark, mark_square in mean[header:].view(5, -1).T.tolist():
        # Whole numbers that are not all equal have a variance of at least 1 / (2 n).
        has_shared_zeros = mark > 0 and mark_square - mark * mark < 0.25 / ranks
        seen.append(Seen(square, nonzeros > 0, has_shared_zeros or scattered > 0))
    return Flags(*mean[:header].tolist()), seen


class UsualNorms:
    """Each matrix's squared norms in the latest steps that used it, which are the same on all ranks.

    The lowest total counts as the usual norm. A mean would absorb large norms that are frequent, as when a script
    alternates between two datasets. It may clip those steps, and their delayed part would then swamp the others.
    """

    def __init__(self) -> None:
        self._squares: dict[Hashable, deque[float]] = {}

    def __contains__(self, key: Hashable) -> bool:
        return key in self._squares

    def is_outlier(self, keys: Sequence[Hashable], seen: Sequence[Seen]) -> bool:
        """Return whether the matrices' norm is not finite, or is an outlier as far as their usual norms are known."""
        known = {key: one.square for key, one in zip(keys, seen, strict=True) if one.is_used and key in self._squares}
        usual = min(map(math.fsum, zip(*map(self._squares.__getitem__, known), strict=True)), default=0.0)
        return not all(math.isfinite(one.square) for one in seen) or math.fsum(known.values()) > OUTLIER**2 * usual

    def update(self, keys: Sequence[Hashable], seen: Sequence[Seen]) -> None:
        """Include a step, if its norms are finite."""
        if all(math.isfinite(one.square) for one in seen):
            for key, one in zip(keys, seen, strict=True):
                if one.square:
                    self._squares.setdefault(key, deque([one.square] * _LATEST_STEPS, _LATEST_STEPS)).append(one.square)

    def clear(self) -> None:
        """Forget all norms."""
        self._squares.clear()
