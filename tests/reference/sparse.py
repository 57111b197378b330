"""Reference implementation of `sparse`, in float64 and for one shard of one matrix.

In step t > 1, a sender quantizes slice j of the sum of its gradients since it last sent that slice. With p slices and n
hosts, j = t + (d - 1) max(1, p // (n - 1)) modulo p for an owner d hosts ahead, and t - t // (16 p + 1) for replicas.
The weights follow the optimizer's trajectory x, the sum of its updates u: those farthest from x + k u move there.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from tests.reference.quantized_allreduce import quantize, quantized_allreduce

History = Sequence[Tensor]
"""One host's gradient in each step so far."""


def sharded_gradient(hosts: Sequence[History], owner: int, period: int, bits: int) -> Tensor:
    """Return the sum that an owner has in the latest step."""
    total = hosts[owner][-1].clone()
    for distance in range(1, len(hosts)):
        sender = (owner - distance) % len(hosts)
        shift = (distance - 1) * max(1, period // (len(hosts) - 1))
        rows, sums = _due(hosts[sender], period, shift.__add__)
        total[rows] += quantize(sums, bits, sender)
    return total


def replicated_gradient(hosts: Sequence[History], period: int, bits: int) -> Tensor:
    """Return the mean that all replicas have in the latest step."""
    rows, sums = zip(*(_due(host, period, lambda t: t - t // (16 * period + 1)) for host in hosts), strict=True)
    mean = torch.zeros_like(hosts[0][-1])
    mean[rows[0]] = quantized_allreduce(sums, bits)
    return mean


def public_weights(start: Tensor, updates: Sequence[Tensor], momentum: float, period: int, share: float) -> Tensor:
    """Return the weights after these nonzero updates. The shard must be small enough to be sampled whole."""
    horizon = period + 1 + (1 / share - 1) / 2
    ahead = (momentum - momentum ** (horizon + 1)) / (1 - momentum)
    weights = start.flatten().clone()
    trajectory = weights.clone()
    for update in map(Tensor.flatten, updates):
        trajectory += update
        target = trajectory + ahead * update
        farthest = (target - weights).abs().argsort(descending=True)[: math.ceil(share * len(weights))]
        weights[farthest] = target[farthest]
        trajectory = weights + (trajectory - weights).bfloat16()
    return weights.view_as(start)


def _due(history: History, period: int, turn_of: Callable[[int], int]) -> tuple[slice, Tensor]:
    step = len(history)
    if step == 1:
        return slice(None), history[0]
    turn = turn_of(step) % period
    last_sent = max(t for t in range(1, step) if t == 1 or turn_of(t) % period == turn)
    rows = slice(len(history[0]) * turn // period, len(history[0]) * (turn + 1) // period)
    return rows, torch.stack(list(history[last_sent:])).sum(0)[rows]
