"""Cyclic blocks in the quantized all-reduce. All replicas send the same slice, so they stay bit-identical.

Each rank carries its own gradient, before the sum inside its host, because the spans of that sum vary with the buckets.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from decent_opt.collectives.turns import Turn
from decent_opt.communication import Transport
from decent_opt.compression.tiles import Matrix

if TYPE_CHECKING:
    from decent_opt.collectives.sparse.method import Sparse


# DDP also exchanges the gradients of unused layers, and then ignores them. If no turn were ever repeated, a layer that
# is used in every second step would train only half of its rows.
CYCLES_PER_REPEAT = 16


def shared_turn(sparse: Sparse, keys: Sequence[Hashable], levels: Sequence[Transport]) -> Turn:
    """Return the turn of a bucket. Collective, and in program order."""
    if not (sparse.has_attachment or sparse.steps.is_exchanging or sparse.steps.number):
        sparse.bind(levels)
    steps = sparse.steps
    if not (sparse.has_attachment or steps.is_exchanging):
        steps.begin_exchange()
    if sparse.ends_steps:
        sparse.usage.watch(keys)
    turn = sparse.turn(key for key in keys if key not in sparse.dense_keys)
    return turn.later(-(steps.number // (CYCLES_PER_REPEAT * turn.period + 1)))


def keep_due_slices_(
    sparse: Sparse,
    buffer: Tensor,
    matrices: Sequence[Matrix],
    keys: Sequence[Hashable],
    turn: Turn,
    levels: Sequence[Transport],
) -> tuple[Matrix, ...]:
    """Move all other slices of a bucket into the carry, and return the matrices that remain to be averaged."""
    pairs = list(zip(keys, matrices, strict=True))
    places = {(key, matrix.rows, matrix.columns): matrix for key, matrix in pairs if key not in sparse.dense_keys}
    sparse.carry.reserve(places.keys(), places.items(), buffer.device, levels)
    if waiting := sparse.delay_(buffer, places.items(), turn):
        torch._foreach_zero_(waiting)
    return tuple(matrix if key in sparse.dense_keys else turn.slice_of(matrix) for key, matrix in pairs)
