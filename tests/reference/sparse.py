"""Reference implementation of `sparse` for sharded models, in float64 and for one shard of one matrix.

In step t > 1, a sender quantizes slice j of the sum of its gradients since it last sent that slice. With p slices and n
hosts, j = t + (d - 1) max(1, p // (n - 1)) modulo p for an owner d hosts ahead.
In a step with p > 1, a sender's gradient counts with a norm of at most 2.5 times the larger of the previous norm and
the running mean of the nonzero norms, both as limited.
The owner applies the fraction a (1 - a)^i of what has arrived i steps earlier, with a = min(1, 4 / (p + 2)).
The weights follow the optimizer's trajectory x, the sum of its updates u: those farthest from x + k u move there.
Each step has its own p and its own share of the weights.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from tests.reference.quantized_allreduce import quantize

History = Sequence[Tensor]
"""One host's gradient in each step so far."""


def sharded_gradient(hosts: Sequence[History], owner: int, periods: Sequence[int], bits: int) -> Tensor:
    """Return the sum that an owner has in the latest step."""
    total = hosts[owner][-1].clone()
    shares = [min(1, 4 / (period + 2)) for period in [1, *periods[1:]]]
    for step in range(1, len(periods) + 1):
        fraction = shares[-1] * math.prod(1 - share for share in shares[step - 1 : -1])
        for distance in range(1, len(hosts)):
            sender = (owner - distance) % len(hosts)
            rows, sums = _due(_limited(hosts[sender][:step], periods[:step]), periods[:step], distance, len(hosts))
            total[rows] += fraction * quantize(sums, bits, sender)
    return total


def public_weights(
    start: Tensor, updates: Sequence[Tensor], momentum: float, periods: Sequence[int], shares: Sequence[float]
) -> Tensor:
    """Return the weights after these nonzero updates. The shard must be small enough to be sampled whole."""
    weights = start.flatten().clone()
    trajectory = weights.clone()
    for update, period, share in zip(map(Tensor.flatten, updates), periods, shares, strict=True):
        horizon = 0 if period == share == 1 else period + 1 + (1 / share - 1) / 2
        ahead = (momentum - momentum ** (horizon + 1)) / (1 - momentum)
        trajectory += update
        target = trajectory + ahead * update
        farthest = (target - weights).abs().argsort(descending=True)[: math.ceil(share * len(weights))]
        weights[farthest] = target[farthest]
        trajectory = weights + (trajectory - weights).bfloat16()
    return weights.view_as(start)


def _limited(history: History, periods: Sequence[int]) -> History:
    """Return a sender's gradients without their spikes."""
    gradients = []
    mean = previous = 0.0
    for gradient, period in zip(history, [1, *periods[1:]], strict=True):
        norm = float(gradient.norm())
        previous = min(norm, 2.5 * max(mean, previous)) if mean else norm
        gradients.append(gradient * (previous / norm) if period > 1 and previous < norm else gradient)
        if previous:
            mean = 0.9 * mean + 0.1 * previous if mean else previous
    return gradients


def _due(history: History, periods: Sequence[int], distance: int, hosts: int) -> tuple[slice, Tensor]:
    """Return the rows of the latest step's turn, and each one's sum since it was last sent."""
    unsent = torch.zeros_like(history[0])
    for step, (gradient, period) in enumerate(zip(history, [1, *periods[1:]], strict=True), 1):
        turn = (step + (distance - 1) * max(1, period // (hosts - 1))) % period
        rows = slice(len(gradient) * turn // period, len(gradient) * (turn + 1) // period)
        unsent += gradient
        sums = unsent[rows].clone()
        unsent[rows] = 0
    return rows, sums
