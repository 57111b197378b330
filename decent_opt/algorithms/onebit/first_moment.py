"""Finds the moments that `gossip/momentum_pull.py` works on.

Only those of Adam and AdamW, torch's or DeepSpeed's: the pull needs to know the step that follows from them. Other
optimizers keep the same moments and take steps of another length, as LAMB does, and the pull would overshoot.

With a common model, Adam's first moments are pulled to their mean. Nothing is sent for it.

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
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.adam.detect import (
    adam_steps,
    groups_of_adam,
    has_plain_parameters,
    on_accelerator,
    steps_as_adam,
)
from decent_opt.buckets.bucket import Bucket, piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.fused_ops import add_but_to_zeros_
from decent_opt.compression import Sign
from decent_opt.native import cpu, gpu
from decent_opt.native.cpu import Moments
from decent_opt.state.param_groups import period_now
from decent_opt.state.replica import Replica

AHEAD = 1.7
"""1 makes good the step that was taken. The loss ended lower with more, which takes some of the next step's noise, too.
With the largest pull, 2 would send workers back by twice their distance from the mean, so that they swing for good."""

BOUND = 3.0
"""Where an owner's signs overshoot, late_k is mostly a little ahead, and now and then 2.35 steps back. A bound that cut
this off would leave a push forward, by which steps stay long for good, and the training runs away."""

FEW_WORKERS = 4
"""With more, own steps are so long that signs need other settings. These were chosen on a small GPT with 8 and 16."""


def max_reducer_gain(workers: int) -> float:
    """Of owners. With 4 workers the default's 1.35 ended lower than 1.25, with 16 higher."""
    return math.inf if workers <= FEW_WORKERS else 1.25


def uses_lookahead(workers: int, hidden: bool) -> bool:
    """Do workers (`ahead`) and owners (`owners.py`) make up for what signs fall behind? Hidden ones gained nothing."""
    return not hidden and workers > FEW_WORKERS


def lookahead_factor(workers: int, hidden: bool, signs: bool) -> float:
    """AHEAD, or what takes its place in a round that waits.

    There is no step to make good then. But a worker's next step goes on in the direction of its last one, and signs
    fall behind a move that keeps its direction. With exact messages it would cost loss.
    """
    return AHEAD if hidden else 0.7 if signs and uses_lookahead(workers, hidden) else 0.0


def longest(workers: int) -> float:
    """The longest step that a pull may lead to, over the learning rate."""
    return max(2.0, math.sqrt(workers))


def pull_(moments: Sequence[Moments | None], late: Sequence[Tensor], bucket: Bucket) -> None:
    """Pull m and move x ahead, piece by piece; one at least has moments."""
    if bucket.is_native:
        cpu.pull_moments_(moments, late, bucket.pieces)
    elif bucket.is_plain and has_kernels(bucket.device):
        gpu.pull_(moments, late, bucket.pieces)
    else:
        _pull_in_torch_(moments, late, bucket)


def has_kernels(device: torch.device) -> bool:
    """Triton's. The first call compiles them, and waits for the device."""
    return gpu.usable(device, _alike)


def _alike(device: torch.device) -> bool:
    (x, m, v, late), (same_x, same_m, _, _) = (gpu.samples(4, device) for _ in range(2))
    for factor in (None, x[0].new_full((), 0.5)):
        numbers = 2.0, 1.5, factor, 0.3, 0.8
        ours, theirs = ([Moments(one, other, *numbers) for one, other in zip(ms, v, strict=True)] for ms in (m, same_m))
        gpu.pull_(ours, late, x)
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


LEAST_RATE = 1e-30  # a learning rate below counts as 0: an exponential decay comes to some whose inverse is no float32

MOST = 0.5
"""Of the first moment without the bias of its start, which lasts long with a large beta1. With more moments swing."""

Numbers = tuple[float, float, Tensor | None, float, float]  # of `Moments`, after m and v

_PLAIN = (Tensor,)


class FirstMomentCorrection:
    """`gossip.momentum_pull.FirstMoments` of a replica.

    Args:
        pull: the share of the way to the workers' mean that m goes in a round.
        workers: n.
    """

    def __init__(self, replica: Replica, pull: float, workers: int) -> None:
        self._replica, self._pull, self._workers = replica, pull, workers
        self._mixed: list[tuple[Tensor, dict[str, Any] | None]] = []
        self._left_out: dict[int, bool] = {}  # by the parameter's id
        self._rates: dict[object, tuple[float, Tensor | None]] = {}  # of this round, by group and device
        self._numbers: dict[object, Numbers | None] = {}  # of this round, by all that they depend on
        self._hidden = False

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Note what has no gradient. Of several optimizers the first may have cleared its own when the round comes."""
        self._left_out |= {id(p): p.grad is None for group in optimizer.param_groups for p in group["params"]}

    def begin_round(self, hidden: bool = False) -> None:
        """Call it at the start of a round: parameters, and after loading their groups, may be others.

        Args:
            hidden: did the worker step while the messages that it mixes now were sent?
        """
        self._hidden = hidden
        group_of = {id(p): group for group in corrected_groups(self._replica) for p in group["params"]}
        self._mixed = [(p, group_of.get(id(p))) for p in self._replica.mixed.values()]
        self._rates, self._numbers = {}, {}

    def for_bucket(self, state: BucketState) -> list[Moments | None]:
        """For each piece of a bucket; None where there is nothing to pull."""
        lead = lookahead_factor(self._workers, self._hidden, isinstance(state.compressor, Sign))
        return [self._moments(*span, lead) for span in state.bucket.spans]

    def is_idle(self, state: BucketState) -> bool:
        """Has the last step left out a parameter of this bucket?"""
        parameters = (self._mixed[index] for index, _, _ in state.bucket.spans)
        return any(group is not None and self._left_out.get(id(p), False) for p, group in parameters)

    def _moments(self, index: int, start: int, stop: int, lead: float) -> Moments | None:
        parameter, group = self._mixed[index]
        entries, steps = self._replica.optimizer.state.get(parameter, {}), adam_steps(self._replica, parameter)
        m, v = entries.get("exp_avg"), entries.get("exp_avg_sq")
        if group is None or not steps or not (is_like(m, parameter) and is_like(v, parameter)):
            return None
        if (key := (id(group), parameter.device, steps, lead)) not in self._numbers:
            self._numbers[key] = self._numbers_of(group, parameter.device, steps, lead)
        numbers = self._numbers[key]
        return None if numbers is None else Moments(piece_of(m, start, stop), piece_of(v, start, stop), *numbers)

    def _numbers_of(self, group: dict[str, Any], device: torch.device, steps: float, lead: float) -> Numbers | None:
        lr, factor = self._rate(group, device)
        rate = lr * period_now(self._replica.optimizer.param_groups[0])
        if rate <= LEAST_RATE:
            return None
        bias_of_m, bias_of_v = (1 - float(beta) ** steps for beta in group["betas"])
        pull = min(self._pull, MOST * bias_of_m) / math.sqrt(bias_of_v)
        bound = pull * (BOUND * longest(self._workers))
        lead *= float(group["betas"][0]) * lr * math.sqrt(bias_of_v)
        most = longest(self._workers) / math.sqrt(bias_of_v)
        return pull / rate, bound, factor, lead, most

    def _rate(self, group: dict[str, Any], device: torch.device) -> tuple[float, Tensor | None]:
        """(lr, None); or (1, 1 / lr) if lr is on this accelerator, so that the host does not wait for it."""
        lr, key = group["lr"], (id(group), device)
        if key not in self._rates:
            if on_accelerator(lr) and lr.device == device:
                lr = lr.float().reshape(())
                self._rates[key] = 1.0, lr.reciprocal().masked_fill_(lr <= LEAST_RATE, 0)
            else:
                self._rates[key] = float(lr), None
        return self._rates[key]


def corrected_groups(replica: Replica) -> list[dict[str, Any]]:
    """The parameter groups whose first moments can be pulled."""
    adams = filter(steps_as_adam, replica.stepping)
    return [group for one in adams for group, _ in groups_of_adam(one)] if has_plain_parameters(replica) else []


def is_like(moment: Any, parameter: Tensor) -> bool:
    """Is it a plain tensor of real numbers that lie in memory as the parameter's do?"""
    if type(moment) not in _PLAIN or moment.dtype != parameter.dtype or moment.dtype.is_complex:
        return False
    if moment.shape != parameter.shape or moment.device != parameter.device:
        return False
    return bool(moment.stride() == parameter.stride() or (moment.is_contiguous() and parameter.is_contiguous()))
