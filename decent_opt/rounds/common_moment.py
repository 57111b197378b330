"""Adam's second moment on a worker with a common model. `gossip/common_moment.py` says how the common v is computed.

    a <- b2 a + (1 - b2) g^2                         what Adam alone would have; sent to the owners
    v <- (v' - (1 - b2) g^2) / b2                    before Adam's own step, which then changes v to
         v' = max((1 - b2^t) / (1 - b2^(t - 1)) v, FLOOR a / n);    v' = max(v, a) at the start

So v changes only when the owners send a new one, up to the correction of Adam's bias. The floor is for gradients that
only this worker has seen, of a rare word or a batch with an outlier: with these in the first moment and a small v Adam
would take a very large step.

In the first steps v is at least a, as on one worker. The common v rests on few steps there, and lags behind gradients
that change fast: without a warm-up of the learning rate steps would be too large. For longer it would slow short runs.

a is kept in bfloat16, 256 values for a factor of 2, while a step changes it by a thousandth: rounded to the nearest it
would stand still. So before the lower bits are cut off a number is added to them that runs through all values from step
to step, evenly; then a is right to 1 % on average, and to 4 % for one element.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.gossip import common_moment
from decent_opt.gossip.bucket_state import BucketState
from decent_opt.gossip.buckets import flatten
from decent_opt.gossip.common_moment import OptimizerInfo
from decent_opt.gossip.host_copy import HostCopy
from decent_opt.native import calls as native
from decent_opt.rounds.hyperparameters import PERIOD, ROUND, STEP
from decent_opt.rounds.moments import GroupMoments, moments_of
from decent_opt.rounds.own_state import SQUARES, WINDOWS
from decent_opt.rounds.replica import Replica
from decent_opt.rounds.second_moment import stepping_optimizer

FLOOR = 0.25
"""A share of a / n, which is v on average if gradients are noise: a larger share would often exceed the common v."""


class ParameterSlice(NamedTuple):
    """The elements of one parameter in a span of a bucket.

    Attributes:
        v, a: flat views; None if Adam has no v yet.
        steps: the number of steps that Adam has taken.
    """

    numel: int
    v: Tensor | None
    a: Tensor | None
    steps: float


class CommonMoment:
    """Keeps v and a of one worker; `gossip.common.SecondMoments`.

    Args:
        replica: the parameters, and the optimizers that step them.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._trainable: dict[str, Tensor] = {}
        self._moments: dict[int, GroupMoments] = {}  # by the parameter's id
        self._undo: list[tuple[list[Tensor], list[float]]] = []
        self._workers = 1

    # -- around a step of Adam -----------------------------------------------------------------------------------

    @torch.no_grad()
    def before_step(self, optimizer: torch.optim.Optimizer, workers: int, found_inf: Tensor | None) -> None:
        """Change v so that the next step uses the common one. Gradients are unscaled; `found_inf`: is it skipped?"""
        self._undo, self._workers = [], workers
        mixed = {id(p) for p in self._replica.trainable().values()}
        own = self._own_state(optimizer)
        for group, moments in groups_of_adam(optimizer):
            beta2, state = float(group["betas"][1]), optimizer.state
            stepped = [p for p in group["params"] if p.grad is not None and id(p) in mixed]
            found = [(p, moments.second_of(state, p)) for p in stepped]
            known = [(p, v, own[p][SQUARES]) for p, v in found if v is not None and SQUARES in own[p]]
            if not known:
                continue
            parameters, v, a = (list(column) for column in zip(*known, strict=True))
            gradients = [p.grad for p in parameters]
            counts = [adam_steps(self._replica.optimizer, p) for p in parameters]
            factors = {count: self._growth_and_floor(count, beta2) for count in set(counts)}
            grow, floors = zip(*(factors[count] for count in counts), strict=True)
            dither = self._group[STEP] * 40503 % 2**16  # 40503 / 2^16 is the golden ratio
            if found_inf is None and _are_plain(gradients, v, a):
                native.hold_(gradients, a, v, grow, floors, beta2, dither)
                continue
            added = list(torch._foreach_mul(gradients, gradients))
            torch._foreach_mul_(added, 1 - beta2)
            if found_inf is not None:
                added = [one.masked_fill(found_inf.to(one.device).reshape(()) != 0, 0) for one in added]
            squares = [one.float() for one in a]
            torch._foreach_mul_(squares, beta2)
            torch._foreach_add_(squares, added)
            for kept, one in zip(a, squares, strict=True):
                kept.copy_((one.view(torch.int32) + dither).bitwise_and_(-(2**16)).view(torch.float32))
            torch._foreach_mul_(v, grow)
            torch._foreach_mul_(squares, floors)
            torch._foreach_maximum_(v, squares)
            torch._foreach_sub_(v, added)
            torch._foreach_div_(v, beta2)
            if found_inf is not None:
                self._undo.append((v, [beta2 / g - 1 if g else 0.0 for g in grow]))

    @torch.no_grad()
    def after_step(self, optimizer: torch.optim.Optimizer, found_inf: Tensor | None) -> None:
        """Begin a where v has begun. If the step was skipped, restore v."""
        own = self._own_state(optimizer)
        for group, moments in groups_of_adam(optimizer):
            if moments.checks:
                moments.after_step(optimizer.state, group, found_inf)  # does v follow Adam's rule?
            for p in group["params"]:
                if p.grad is None or p.grad.is_sparse or SQUARES in own.get(p, {}):
                    continue
                if (v := moments.second_of(optimizer.state, p)) is None:
                    continue
                own[p].pop(WINDOWS, None)
                # With an earlier v, as from a warm-up, S and M are both v, and the owners compute the same v from them.
                own[p][SQUARES] = v.to(torch.bfloat16, copy=True)
        for v_of_all, changes in self._undo if found_inf is not None else ():
            back = torch._foreach_mul(v_of_all, changes)
            skipped = found_inf.to(v_of_all[0].device).reshape(()) != 0  # type: ignore[union-attr]
            torch._foreach_mul_(back, skipped.to(v_of_all[0].dtype))
            torch._foreach_add_(v_of_all, back)

    @torch.no_grad()
    def hand_back(self) -> None:
        """v <- a: Adam goes on with the second moment that it would have alone."""
        for optimizer in self._replica.stepping:
            for group, moments in groups_of_adam(optimizer):
                for p in group["params"]:
                    a, v = optimizer.state.get(p, {}).pop(SQUARES, None), moments.second_of(optimizer.state, p)
                    if a is not None and v is not None:
                        v.copy_(a)

    def _own_state(self, optimizer: torch.optim.Optimizer) -> dict[Tensor, Any]:
        """Where a is kept: beside v, or with DeepSpeed in the state of what stands for its optimizer."""
        mixed = self._replica.optimizer
        return mixed.state if stepping_optimizer(mixed) is optimizer else optimizer.state

    @property
    def _group(self) -> dict[str, Any]:
        group: dict[str, Any] = self._replica.optimizer.param_groups[0]
        return group

    def _growth_and_floor(self, count: float, beta2: float) -> tuple[float, float]:
        """(factor for v, floor of v over a) for a parameter that Adam has stepped `count` times.

        Until the owners have sent a v of all its elements, v is a, as on one worker.
        """
        late = self._group[STEP] - count  # it was frozen, or overflowed, at the start
        turns = common_moment.EVERY * int(self._group[PERIOD])
        if self._group[ROUND] > 1 and (late < 2 or count > 2 * turns):
            floor = FLOOR / self._workers if count > turns / 4 else 1.0
            return (1 - beta2 ** (count + 1)) / (1 - beta2**count), floor
        return 0.0, 1.0

    # -- messages ------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def encode(self, state: BucketState, turn: int, out: Tensor) -> None:
        """Fill `out` with a, without the bias of its start."""
        slices = self._slices(state, common_moment.span(turn, state.bucket.numel))
        common_moment.encode(self._joined(state, slices, [one.a for one in slices]), out)

    @torch.no_grad()
    def info(self, state: BucketState, turn: int) -> OptimizerInfo:
        """What the owner of a bucket needs to know of its own optimizer."""
        parameters, group = self._parameters(), self._group
        inside, rate_of = {id(parameters[index]) for index, _, _ in state.bucket.spans}, dict[int, float | HostCopy]()
        for other in self._replica.optimizer.param_groups:
            if ids := inside.intersection(map(id, other["params"])):
                lr = other["lr"]  # a scheduler changes a tensor in place
                rate_of |= dict.fromkeys(ids, HostCopy(lr.clone()) if on_accelerator(lr) else float(lr))
        rates = [(stop - start, rate_of[id(parameters[index])]) for index, start, stop in state.bucket.spans]
        steps, since = [], common_moment.turns_since(turn) * int(group[PERIOD])
        span = common_moment.span(turn, state.bucket.numel)
        slices = self._slices(state, span)
        for one in slices:
            # Adam takes only some of the steps for a parameter that is seldom used.
            own = max(1.0, since * min(1.0, one.steps / group[STEP]))
            steps.append((one.numel, max(own, one.steps), own))
        return OptimizerInfo(rates, span, steps, self._joined(state, slices, [one.v for one in slices]), self._beta2)

    @torch.no_grad()
    def receive(self, state: BucketState, turn: int, v: Tensor) -> None:
        """Replace v by the common one, which comes without the bias of Adam's start."""
        slices = self._slices(state, common_moment.span(turn, state.bucket.numel))
        for one, value in zip(slices, v.split([one.numel for one in slices]), strict=True):
            if one.v is not None:
                torch.mul(value, 1 - self._beta2**one.steps, out=one.v)

    @property
    def _beta2(self) -> float:
        """Of the first group; the groups are taken to have the same."""
        groups = (group for group in self._replica.optimizer.param_groups if "betas" in group)
        return float(next(groups)["betas"][1])

    def _joined(self, state: BucketState, slices: list[ParameterSlice], moments: list[Tensor | None]) -> Tensor:
        """The moments of all slices as one flat tensor, without the bias of Adam's start; 0 where there is none."""
        device = state.bucket.device
        whole = [
            torch.zeros(one.numel, device=device) if m is None else m.float() / (1 - self._beta2**one.steps)
            for one, m in zip(slices, moments, strict=True)
        ]
        return torch.cat(whole) if whole else torch.zeros(0, device=device)

    def _slices(self, state: BucketState, span: slice) -> list[ParameterSlice]:
        """The slices of parameters in a span of a bucket."""
        parameters, at, found = self._parameters(), 0, []
        for index, start, stop in state.bucket.spans:
            begin, end = max(span.start, at), min(span.stop, at + stop - start)
            if begin < end:
                elements = slice(start + begin - at, start + end - at)
                found.append(self._slice(parameters[index], elements))
            at += stop - start
        return found

    def _slice(self, parameter: Tensor, elements: slice) -> ParameterSlice:
        entries, numel = self._replica.optimizer.state.get(parameter, {}), elements.stop - elements.start
        group_moments = self._moments.get(id(parameter))
        v = None if group_moments is None else group_moments.second_of(self._replica.optimizer.state, parameter)
        a = entries.get(SQUARES)
        if v is None or a is None or not (v.stride() == a.stride() == parameter.stride()):
            return ParameterSlice(numel, None, None, 1.0)
        return ParameterSlice(
            numel, flatten(v)[0][elements], flatten(a)[0][elements], adam_steps(self._replica.optimizer, parameter)
        )

    def _parameters(self) -> list[Tensor]:
        trainable = self._replica.mixed
        if trainable is not self._trainable:
            self._trainable, self._moments = trainable, {}
            for optimizer in self._replica.stepping:
                for group, moments in groups_of_adam(optimizer):
                    self._moments.update(dict.fromkeys(map(id, group["params"]), moments))
        return list(trainable.values())


def on_accelerator(number: float | Tensor) -> bool:
    """Would the host have to wait to read it?"""
    return isinstance(number, Tensor) and number.device.type != "cpu"


def adam_steps(optimizer: torch.optim.Optimizer, parameter: Tensor) -> float:
    """How often Adam has stepped it. If the count is on an accelerator, the number of this worker's steps is taken."""
    count = optimizer.state.get(parameter, {}).get("step")
    if count is None or on_accelerator(count):
        count = optimizer.param_groups[0][STEP]
    return max(1.0, float(count))


def can_have_common_moments(replica: Replica) -> bool:
    """Are the parameters plain tensors, and no DTensors?"""
    parameters = [p for one in replica.stepping for group in one.param_groups for p in group["params"]]
    return not any(hasattr(p, "to_local") for p in parameters)


def _are_plain(*columns: Sequence[Tensor]) -> bool:
    """Can compiled code work on gradients, v and a? Tensors with the same index must have the same memory order."""
    if any(t.device.type != "cpu" for t in columns[0]) or not native.available():
        return False
    dtypes = (torch.float32, torch.float32, torch.bfloat16)
    return all(
        (g.dtype, v.dtype, a.dtype) == dtypes
        and g.stride() == v.stride() == a.stride()
        and (g.is_contiguous() or not flatten(g)[1])
        for g, v, a in zip(*columns, strict=True)
    )


def groups_of_adam(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], GroupMoments]]:
    """The groups whose v is a mean of the gradients' squares alone."""
    stepping = stepping_optimizer(optimizer)
    own = dict(zip(map(id, stepping.param_groups), optimizer.param_groups, strict=True))
    decoupled = getattr(stepping, "adam_w_mode", True)  # as DeepSpeed's optimizers say it
    for group, moments in moments_of(stepping):
        if not group.get("weight_decay") or group.get("decoupled_weight_decay", decoupled):
            yield own[id(group)], moments
