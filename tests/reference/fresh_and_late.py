"""Reference implementation of `sparse` for replicas, in float64, for one matrix and without quantization.

Each worker i has a carry C_i, and all share a basis V and the late part D. A step with the period p > 1 is

    D += the slices that were sent one step ago, or two on more than two workers
    P = an orthonormal basis of mean_i(G_i) V;   Q_i = G_i^T P;   C_i += G_i - P Q_i^T;   V = mean_i(Q_i)
    result = P V^T + D / k;   D -= D / k,   where k counts the steps until the next slice of a row arrives
    the next of p slices of rows of mean_i(C_i) is sent, and zeroed in each C_i

With p = 1, the result is the mean gradient plus all that is delayed. A step that is not ordinary gets only the mean
gradient, and only the first line applies. Unlike the package, this orthonormalizes P as PowerSGD does. It imports
nothing from it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor


def averaged_gradients(gradients: Sequence[Tensor], periods: Sequence[int | None], rank: int) -> Iterator[Tensor]:
    """Yield each step's result, given its gradients (workers, rows, columns) and its period if it is ordinary."""
    workers, rows, columns = gradients[0].shape
    carries = torch.zeros(workers, rows, columns, dtype=torch.float64)
    late = torch.zeros_like(carries[0])
    basis = torch.randn(columns, rank, generator=torch.Generator().manual_seed(0)).double()
    in_flight: dict[int, Tensor] = {}  # by the step of its arrival
    turn = 0
    for step, (gradient, period) in enumerate(zip(gradients, periods, strict=True)):
        gradient = gradient.double()
        late = late + in_flight.pop(step, 0)
        if period is None:
            yield gradient.mean(0)
            continue
        if period == 1:
            yield gradient.mean(0) + carries.mean(0) + late + sum(in_flight.values())
            carries, late, in_flight, turn = 0 * carries, 0 * late, {}, 0
            continue
        left = torch.linalg.qr(gradient.mean(0) @ basis).Q
        rights = gradient.mT @ left
        carries = carries + gradient - left @ rights.mT
        basis = torch.linalg.qr(rights.mean(0)).Q
        slices = period
        while rows // slices < 2 or rows // slices * columns < 256:  # The codec could not quantize them.
            slices //= 2
        lag = 1 if workers == 2 else 2
        share = torch.zeros_like(late)
        for k in range(1, slices + 1):
            arrives = _rows_of(turn - lag + k, slices, rows)
            share[arrives] = late[arrives] / k
        late = late - share
        yield left @ rights.mean(0).T + share

        is_due = torch.zeros(rows, 1, dtype=torch.bool)
        is_due[_rows_of(turn, slices, rows)] = True
        in_flight[step + lag] = carries.mean(0) * is_due
        carries = carries * ~is_due
        turn += 1


def _rows_of(turn: int, slices: int, rows: int) -> slice:
    return slice(rows * (turn % slices) // slices, rows * (turn % slices + 1) // slices)
