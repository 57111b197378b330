"""Finds the moments that `gossip/momentum_pull.py` works on.

Only those of Adam and AdamW, torch's or DeepSpeed's: the pull needs to know the step that follows from them. Other
optimizers keep the same moments and take steps of another length, as LAMB does, and the pull would overshoot.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.onebit.momentum_pull import BOUND, ahead, longest
from decent_opt.algorithms.onebit.second_moment import (
    adam_steps,
    can_have_common_moments,
    groups_of_adam,
    on_accelerator,
    steps_as_adam,
)
from decent_opt.buckets.bucket import piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.compression import Sign
from decent_opt.native.calls import Moments
from decent_opt.state.param_groups import period_now
from decent_opt.state.replica import Replica

LEAST_RATE = 1e-30  # a learning rate below counts as 0: an exponential decay comes to some whose inverse is no float32

MOST = 0.5
"""Of the first moment without the bias of its start, which lasts long with a large beta1. With more moments swing."""

Numbers = tuple[float, float, Tensor | None, float, float]  # of `Moments`, after m and v

_PLAIN = (Tensor,)


class FirstMoment:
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

    def look(self, hidden: bool = False) -> None:
        """Call it at the start of a round: parameters, and after loading their groups, may be others.

        Args:
            hidden: did the worker step while the messages that it mixes now were sent?
        """
        self._hidden = hidden
        group_of = {id(p): group for group in pulled_groups(self._replica) for p in group["params"]}
        self._mixed = [(p, group_of.get(id(p))) for p in self._replica.mixed.values()]
        self._rates, self._numbers = {}, {}

    def of(self, state: BucketState) -> list[Moments | None]:
        """For each piece of a bucket; None where there is nothing to pull."""
        lead = ahead(self._workers, self._hidden, isinstance(state.compressor, Sign))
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


def pulled_groups(replica: Replica) -> list[dict[str, Any]]:
    """The parameter groups whose first moments can be pulled."""
    adams = filter(steps_as_adam, replica.stepping)
    return [group for one in adams for group, _ in groups_of_adam(one)] if can_have_common_moments(replica) else []


def is_like(moment: Any, parameter: Tensor) -> bool:
    """Is it a plain tensor of real numbers that lie in memory as the parameter's do?"""
    if type(moment) not in _PLAIN or moment.dtype != parameter.dtype or moment.dtype.is_complex:
        return False
    if moment.shape != parameter.shape or moment.device != parameter.device:
        return False
    return bool(moment.stride() == parameter.stride() or (moment.is_contiguous() and parameter.is_contiguous()))
