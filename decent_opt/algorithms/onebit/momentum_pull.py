"""With a common model, Adam's first moments are pulled to their mean. Nothing is sent for it.

A worker's own first moment holds the noise of its last ten batches, and whatever its data have that the others' have
not. So its steps are sqrt(n) times as long as DDP's, and the next gradient is taken that far from the workers' mean.
But late_k = b - q_k says how far the mean step was from the own one, and a step is -lr m / sqrt(v). In p steps:

    mbar - m_k = -sqrt(v) late_k / (p lr)

    move = pull clamp(late_k / (p lr), bound);    m_k <- m_k - sqrt(v) move            after late_k is added to x_k

While messages travelled the worker has taken another step, with a moment that was not pulled yet. It would take its
next gradient that far off, and hear of it a step late again. So x goes where the pulled moment would have led it:

    x_k <- x_k + AHEAD beta1 lr move            not where x is 0 (`passes.py`); in rounds that wait see `ahead`

The late_k sum to 0 over the workers, but for what owners owe, so their mean moment stays that of DDP. Some late_k no
step has made: of weights that were set by hand, or of rounding where the learning rate is nearly 0. So no pull makes
|m_k| grow beyond `longest` sqrt(v), the size of one gradient, and the bound is BOUND times that many steps.

Adam does not step a parameter that has no gradient, so what is handed to such a worker would be missing from the mean
step. Its message says so (`message.flag_idle`), and in this round nobody pulls in that bucket.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Protocol

import torch
from torch import Tensor

from decent_opt.buckets.bucket import Bucket
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.fused_ops import add_but_to_zeros_
from decent_opt.native import calls as native
from decent_opt.native import gpu, gpu_moments
from decent_opt.native.calls import Moments

AHEAD = 1.7
"""1 makes good the step that was taken. The loss ended lower with more, which takes some of the next step's noise, too.
With the largest pull, 2 would send workers back by twice their distance from the mean, so that they swing for good."""

BOUND = 3.0
"""Where an owner's signs overshoot, late_k is mostly a little ahead, and now and then 2.35 steps back. A bound that cut
this off would leave a push forward, by which steps stay long for good, and the training runs away."""

FEW_WORKERS = 4
"""With more, own steps are so long that signs need other settings. These were chosen on a small GPT with 8 and 16."""


def most_gain(workers: int) -> float:
    """Of owners. With 4 workers the default's 1.35 ended lower than 1.25, with 16 higher."""
    return math.inf if workers <= FEW_WORKERS else 1.25


def leads(workers: int, hidden: bool) -> bool:
    """Do workers (`ahead`) and owners (`owners.py`) make up for what signs fall behind? Hidden ones gained nothing."""
    return not hidden and workers > FEW_WORKERS


def ahead(workers: int, hidden: bool, signs: bool) -> float:
    """AHEAD, or what takes its place in a round that waits.

    There is no step to make good then. But a worker's next step goes on in the direction of its last one, and signs
    fall behind a move that keeps its direction. With exact messages it would cost loss.
    """
    return AHEAD if hidden else 0.7 if signs and leads(workers, hidden) else 0.0


def longest(workers: int) -> float:
    """The longest step that a pull may lead to, over the learning rate."""
    return max(2.0, math.sqrt(workers))


class FirstMoments(Protocol):
    """Adam's first moments on this worker."""

    def of(self, state: BucketState) -> list[Moments | None]:
        """For each piece of a bucket; None where there is nothing to pull."""
        ...

    def is_idle(self, state: BucketState) -> bool:
        """Has the last step left out a parameter of this bucket?"""
        ...


def pull_(moments: Sequence[Moments | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    """Pull m and move x ahead, piece by piece; one at least has moments."""
    if bucket.is_native:
        native.pull_moments_(moments, late, bucket.pieces)
    elif bucket.is_plain and has_kernels(bucket.device):
        gpu_moments.pull_(moments, late, bucket.pieces)
    else:
        _pull_in_torch_(moments, late, bucket)


def has_kernels(device: torch.device) -> bool:
    """Triton's. The first call compiles them, and waits for the device."""
    return gpu.usable(device, _alike)


def _alike(device: torch.device) -> bool:
    (x, m, v, late), (same_x, same_m, _, _) = (gpu_moments.samples(4, device) for _ in range(2))
    for factor in (None, x[0].new_full((), 0.5)):
        numbers = 2.0, 1.5, factor, 0.3, 0.8
        ours, theirs = ([Moments(one, other, *numbers) for one, other in zip(ms, v, strict=True)] for ms in (m, same_m))
        gpu_moments.pull_(ours, late, x)
        _pull_in_torch_(theirs, late, Bucket(torch.float32, device, same_x, numel=sum(map(len, x))))
    return torch.allclose(torch.cat(x + m), torch.cat(same_x + same_m), atol=1e-5)


def _pull_in_torch_(moments: Sequence[Moments | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    found = [(*one, piece) for one, piece in zip(moments, late, strict=True) if one is not None]
    m, v, rates, bounds, factors, aheads, mosts, pieces = (list(column) for column in zip(*found, strict=True))
    moves = list(torch._foreach_mul(pieces, rates))
    for factor, its_moves in _by_factor(factors, moves):
        torch._foreach_mul_(its_moves, factor)
    torch._foreach_clamp_max_(moves, bounds)
    torch._foreach_clamp_min_(moves, [-bound for bound in bounds])
    narrow = moves
    if m[0].dtype != moves[0].dtype:  # with two dtypes an accelerator would take a kernel for each piece
        narrow = torch.cat(moves).to(m[0].dtype).split([len(piece) for piece in m])
    roots = torch._foreach_abs(v)
    torch._foreach_sqrt_(roots)
    limits = torch._foreach_abs(m)
    torch._foreach_addcmul_(m, roots, narrow, value=-1)
    torch._foreach_mul_(roots, mosts)
    torch._foreach_maximum_(limits, roots)
    torch._foreach_minimum_(m, limits)
    torch._foreach_neg_(limits)
    torch._foreach_maximum_(m, limits)
    if any(aheads):
        torch._foreach_mul_(moves, aheads)
        for factor, its_moves in _by_factor(factors, moves):
            torch._foreach_div_(its_moves, factor.masked_fill(factor == 0, 1))
        add_but_to_zeros_(bucket, moves, [one is not None for one in moments])


def _by_factor(factors: list[Tensor | None], moves: list[Tensor]) -> Iterator[tuple[Tensor, list[Tensor]]]:
    for factor in {id(one): one for one in factors if one is not None}.values():
        yield factor, [move for move, its in zip(moves, factors, strict=True) if its is factor]
