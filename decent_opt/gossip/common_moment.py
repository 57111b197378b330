"""Adam's second moment with a common model: what workers and owners send about it, at the end of a bucket's message.

DDP's Adam divides by the root of E gbar^2 = mu^2 + s^2 / n, where s^2 is the variance of one worker's gradient. One
worker alone cannot estimate that: its squares are mu^2 + s^2, and its first moment is noisy. So once in EVERY turns
each worker sends a, the second moment that Adam alone would have. The owner also knows how far the workers' mean has
moved in the T steps since. From both it computes v, which all workers use until the next time:

    S    = mean_k a_k
    mu   = sqrt(v) / T  times the workers' mean moves, each over its learning rate;     S / (n T) of mu^2 is noise
    M   <- b2^T M + (1 - b2^T) min(mu^2, S)
    v    = S / n + (1 - 1/n) min(M, S)

Each turn is about another part of the bucket, so that all messages have one length. At the start, when little is known,
turns 1, 2, 4, 8 ... are about all of it. Numbers are sent as logarithms in 8 bits: at most 4.5 % too large or too
small, half of that after the root.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.gossip.host_copy import HostCopy

EVERY = 32  # turns
STEPS = 8  # codes for a factor of 2
LEAST_RATE = 1e-30  # a learning rate below counts as 0: an exponential decay comes to some whose inverse is no float32
_HEAD = 8  # bytes for the largest value


def span(turn: int, numel: int) -> slice:
    """The elements of a bucket that its turn, counted from 0, is about."""
    count = turn + 1
    if count < EVERY:
        return slice(0, numel if count.bit_count() == 1 else 0)
    part = count % EVERY
    return slice(numel * part // EVERY, numel * (part + 1) // EVERY)


def turns_since(turn: int) -> int:
    """How many turns lie between this one and the one before it that was about the same elements."""
    count = turn + 1
    if count < 2 * EVERY:
        return count - (1 << (min(count, EVERY) - 1).bit_length() >> 1)  # the last power of two before both
    return EVERY


def nbytes(span: slice) -> int:
    """Bytes of a message about these elements."""
    return _HEAD + span.stop - span.start if span.stop > span.start else 0


def encode(values: Tensor, out: Tensor) -> None:
    """Fill `out` with numbers >= 0; what is not finite counts as 0."""
    if not len(values):
        return
    values = values.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)
    most = values.max()
    out[:_HEAD].copy_(torch.stack([most, most]).float().view(torch.uint8))
    codes = (values / most).log2_().mul_(STEPS).add_(255).round_()
    out[_HEAD:].copy_(codes.nan_to_num_(nan=0.0, neginf=0.0).clamp_(0, 255))


def decode(message: Tensor) -> Tensor:
    """The numbers, float32."""
    if not len(message):
        return torch.zeros(0, device=message.device)
    most, codes = message[:_HEAD].clone().view(torch.float32)[0], message[_HEAD:]
    table = torch.arange(256, dtype=torch.float32, device=message.device).sub_(255).div_(STEPS).exp2_()
    table[0].zero_()  # to assign a number would make the host wait
    return (table * most).index_select(0, codes.int())  # int64 would take twice the room


@dataclass(frozen=True)
class OptimizerInfo:
    """What the owner of a bucket takes from its own optimizer.

    Attributes:
        rates: (elements, learning rate) of each parameter in the bucket; a copy of one that is on an accelerator.
        span: the elements that this turn is about.
        steps: (elements, t, T) of each parameter in the span: Adam's steps in all, and since the last turn about it.
        v: Adam's second moments of the span, without the bias of its start.
        beta2: Adam's.
    """

    rates: Sequence[tuple[int, float | HostCopy]]
    span: slice
    steps: Sequence[tuple[int, float, float]]
    v: Tensor
    beta2: float


class OwnedMoment:
    """What the owner of a bucket keeps for its second moments.

    Attributes:
        rows: (2, elements): the workers' mean moves over the learning rates, since v was sent; M, or -1 where it is
            still to be computed from v.
    """

    def __init__(self, numel: int, device: torch.device) -> None:
        self.rows = torch.zeros(2, numel, device=device)
        self.rows[1].fill_(-1)

    def add_moves_(self, mean: Tensor, info: OptimizerInfo) -> None:
        """Add (1/n) sum_k q_k."""
        sizes = [numel for numel, _ in info.rates]
        for (_, lr), moved, move in zip(info.rates, self.rows[0].split(sizes), mean.split(sizes), strict=True):
            rate = float(lr.read()) if isinstance(lr, HostCopy) else lr
            if rate > LEAST_RATE:
                moved.add_(move, alpha=1 / rate)

    def update(self, squares: Tensor, info: OptimizerInfo, workers: int) -> Tensor:
        """Return the new v of a span, without the bias of Adam's start; `squares`: S."""
        moved, common = self.rows[:, info.span]
        counts = torch.tensor([row[1:] for row in info.steps]).T
        sizes = torch.tensor([row[0] for row in info.steps])
        taken, since = counts.repeat_interleave(sizes, dim=1).to(squares.device)
        rest, mu = info.beta2**since, moved / since
        before, filled = rest - info.beta2**taken, 1 - rest  # the weights of the old M and of what is new
        common.copy_(torch.where(common < 0, (info.v - squares / workers).clamp(min=0) / (1 - 1 / workers), common))
        new = (
            mu.square_().mul_(torch.where(info.v > 0, info.v, squares)).sub_(squares / (workers * since)).clamp_(min=0)
        )
        common.mul_(before).add_(filled * torch.minimum(new, squares)).div_(before + filled)
        moved.zero_()
        return torch.add(squares / workers, torch.minimum(common, squares), alpha=1 - 1 / workers)
