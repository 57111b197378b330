"""Adam's second moments on a worker with a common model.

Before each step they take in an estimate of the mean gradient's square (`mean_square.py`), and now and then they are
averaged (`gossip/common_moment.py`). This file finds them in the optimizers for both.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.algorithms.adam.find_moments import GroupMoments, moments_of
from decent_opt.algorithms.adam.gradient_watch import GradientWatch
from decent_opt.algorithms.adam.local_correction import stepping_optimizer
from decent_opt.algorithms.onebit import mean_square, second_moment_sync
from decent_opt.algorithms.onebit.first_gradients import are_noise
from decent_opt.buckets.bucket import piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.communication import Transport
from decent_opt.state.param_groups import FIRST_LR, OWN_MOMENT, STEP, period_now
from decent_opt.state.replica import Replica


class ParameterSlice(NamedTuple):
    """The elements of one parameter in a span of a bucket.

    Attributes:
        place: in the span.
        v: a flat view.
        steps: the number of steps that Adam has taken.
    """

    place: slice
    v: Tensor
    steps: float
    beta2: float


class CommonMoment:
    """Keeps v of one worker; `gossip.common.SecondMoments`.

    Args:
        replica: the parameters, and the optimizers that step them.
        pull: `momentum_pull`.
    """

    def __init__(self, replica: Replica, pull: float = 0.0) -> None:
        self._replica, self._pull = replica, pull
        self._trainable: dict[str, Tensor] = {}
        self._groups: dict[int, tuple[dict[str, Any], GroupMoments]] = {}  # by the parameter's id
        self._beta2: dict[int, float] = {}  # by the group's id; a schedule may change it while the thread encodes
        self._workers = 1
        self._watches: dict[GroupMoments, GradientWatch] = {}  # during a step
        self._written: dict[GroupMoments, HostCopy] = {}  # what they have found

    def check_loaded(self) -> None:
        """Call it when the state may be another one. The host waits for one count that is on an accelerator."""
        optimizer, self._trainable, self._beta2 = self._replica.optimizer, {}, {}
        counts = (entries.get("step") for entries in optimizer.state.values())
        count = float(next(filter(on_accelerator, counts), 0))
        self._replica.earlier_steps = max(0.0, count - optimizer.param_groups[0][STEP])

    # -- around a step of Adam -----------------------------------------------------------------------------------

    @untraced
    @torch.no_grad()
    def before_step(self, optimizer: torch.optim.Optimizer, workers: int, found_inf: Tensor | None) -> None:
        """Change v for the next step. Gradients are unscaled; `found_inf`: is it skipped?"""
        self._workers, replica = workers, self._replica
        self._watch_learning_rate()
        mixed = {id(p) for p in replica.trainable().values()}
        is_pulled = steps_as_adam(optimizer) or steps_as_adam(replica.optimizer)
        pull = is_pulled * self._pull / period_now(replica.optimizer.param_groups[0])
        for group, moments in groups_of_adam(optimizer):
            self._judge(group, moments)
            if moments.refuted:
                continue
            if moments.checks and not type(optimizer).__module__.startswith("torch."):
                self._watches[moments] = GradientWatch(group)
            alike = defaultdict[tuple[float, torch.dtype, torch.device], list[tuple[Tensor, ...]]](list)
            for p in group["params"]:
                if p.grad is None or p.grad.is_sparse or id(p) not in mixed:
                    continue
                if (v := moments.second_of(optimizer.state, p)) is not None and (steps := adam_steps(replica, p)):
                    alike[steps, v.dtype, v.device].append((v, moments.first_of(optimizer.state, p), p.grad))
            b1, b2 = map(float, group["betas"])
            self._beta2[id(group)] = b2
            for (steps, dtype, _), rows in alike.items() if b2 else ():
                second, first, gradients = map(list, zip(*rows, strict=True))
                weights = mean_square.weights(workers, steps, (b1, b2), pull, dtype, self._ramp)
                mean_square.prepare_(second, first, gradients, weights, found_inf)

    def _watch_learning_rate(self) -> None:
        """Keep the first one until a warm-up shows. Schedulers are of too many makers to ask them."""
        group = self._replica.optimizer.param_groups[0]
        step, lr = group[STEP], group.get("lr")
        if lr is None or step > 2 * mean_square.LONG_RAMP:  # Adam may have skipped some
            group.pop(FIRST_LR, None)
        elif step == 0 and lr:
            group[FIRST_LR] = float(lr)
        # The host waits for a rate on an accelerator, so that is read twice only.
        elif FIRST_LR in group and (step == 1 or not on_accelerator(lr)) and float(lr) > group[FIRST_LR]:
            del group[FIRST_LR]

    def compare_first_gradients(self, transport: Transport, shards: Transport | None) -> None:
        """Take the short ramp if they are noise, which has nothing to turn; collective, before the first round."""
        state, parameters = self._replica.optimizer.state, self._parameters()
        first = [None if self._v_of(p) is None else self._groups[id(p)][1].first_of(state, p) for p in parameters]
        if are_noise(parameters, first, transport, shards):
            self._replica.optimizer.param_groups[0].pop(FIRST_LR, None)

    @property
    def _ramp(self) -> int:
        return mean_square.LONG_RAMP if FIRST_LR in self._replica.optimizer.param_groups[0] else mean_square.RAMP

    def after_step(self, optimizer: torch.optim.Optimizer, found_inf: Tensor | None) -> None:
        """In the first steps: check that v follows Adam's rule."""
        for group, moments in groups_of_adam(optimizer):
            if (watch := self._watches.pop(moments, None)) is not None:
                self._written[moments] = watch.after_step()
            if moments.checks:
                moments.after_step(optimizer.state, group, found_inf)

    def store_verdicts(self) -> None:
        """Call it before a state is saved: after loading, v is changed before any step could be checked."""
        for optimizer in self._replica.stepping:
            for group, moments in groups_of_adam(optimizer):
                self._judge(group, moments)

    def _judge(self, group: dict[str, Any], moments: GroupMoments) -> None:
        """Leave v alone for good if a step may add less to it than is taken away before."""
        moments.read_answers()
        written = self._written.pop(moments, None)
        if group.get("max_grad_norm"):  # perhaps a copy, and only above that norm, which no first step would show
            group[OWN_MOMENT] = "it clips gradients in its step (max_grad_norm)"
        elif written is not None and written.read():
            group[OWN_MOMENT] = "it changes gradients in its step"
        elif moments.refuted:
            group[OWN_MOMENT] = moments.left
        if OWN_MOMENT in group:
            moments.refuted, moments.left = True, group[OWN_MOMENT]

    @torch.no_grad()
    def hand_back(self) -> None:
        """v <- v / w: Adam goes on with about the second moment that it would have alone."""
        for p in self._parameters():
            if (v := self._v_of(p)) is not None:
                v.div_(mean_square.share(self._workers, adam_steps(self._replica, p) - 1, self._ramp))

    def by_name(self) -> dict[str, Tensor]:
        """v by the name of each parameter that is mixed, if it has one."""
        found = zip(self._replica.mixed, map(self._v_of, self._parameters()), strict=True)
        return {name: v for name, v in found if v is not None}

    # -- messages ------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def encode(self, state: BucketState, turn: int, out: Tensor) -> None:
        """Fill `out` with v, without the bias of its start; 0 where there is none."""
        span = second_moment_sync.span(turn, state.bucket.numel)
        values = torch.zeros(span.stop - span.start, dtype=torch.float32, device=state.bucket.device)
        for one in self._slices(state, span):
            values[one.place].add_(one.v, alpha=1 / (1 - one.beta2**one.steps))
        second_moment_sync.encode(values, out, turn)

    @torch.no_grad()
    def receive(self, state: BucketState, turn: int, sent: Tensor, mean: Tensor, since: int) -> None:
        """v <- v + mean - sent, of what was sent `since` steps ago."""
        for one in self._slices(state, second_moment_sync.span(turn, state.bucket.numel)):
            weight = max(0.0, one.beta2**since - one.beta2**one.steps)
            second_moment_sync.average_(one.v, sent[one.place], mean[one.place], weight)

    def _slices(self, state: BucketState, span: slice) -> Iterator[ParameterSlice]:
        """Of the parameters in a span of a bucket that have a v."""
        parameters, at = self._parameters(), 0
        for index, start, stop in state.bucket.spans:
            begin, end, p = max(span.start, at), min(span.stop, at + stop - start), parameters[index]
            if begin < end and (v := self._v_of(p)) is not None and v.stride() == p.stride():
                elements = piece_of(v, start + begin - at, start + end - at)
                steps, (group, _) = max(1, adam_steps(self._replica, p)), self._groups[id(p)]
                beta2 = self._beta2[id(group)] if id(group) in self._beta2 else float(group["betas"][1])
                yield ParameterSlice(slice(begin - span.start, end - span.start), elements, steps, beta2)
            at += stop - start

    def _v_of(self, parameter: Tensor) -> Tensor | None:
        found = self._groups.get(id(parameter))
        return None if found is None else found[1].second_of(self._replica.optimizer.state, parameter)

    def _parameters(self) -> list[Tensor]:
        trainable = self._replica.mixed
        if trainable is not self._trainable:
            groups = (found for optimizer in self._replica.stepping for found in groups_of_adam(optimizer))
            self._groups = {id(p): (group, moments) for group, moments in groups for p in group["params"]}
            self._trainable = trainable
        return list(trainable.values())


def on_accelerator(number: float | Tensor) -> bool:
    """Would the host have to wait to read it?"""
    return isinstance(number, Tensor) and not number.is_cpu


def adam_steps(replica: Replica, parameter: Tensor) -> float:
    """How often Adam has stepped it. If the count is on an accelerator, the number of this worker's steps is taken."""
    count = replica.optimizer.state.get(parameter, {}).get("step")
    if count is None or on_accelerator(count):
        count = replica.earlier_steps + replica.optimizer.param_groups[0][STEP]
    return float(count)


def steps_as_adam(optimizer: torch.optim.Optimizer) -> bool:
    """Is its step -lr m / sqrt(v)?"""
    return isinstance(stepping_optimizer(optimizer), torch.optim.Adam) or getattr(optimizer, "steps_as_adam", False)


def can_have_common_moments(replica: Replica) -> bool:
    """Are the parameters plain tensors, and no DTensors?"""
    parameters = [p for one in replica.stepping for group in one.param_groups for p in group["params"]]
    return not any(hasattr(p, "to_local") for p in parameters)


def groups_of_adam(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], GroupMoments]]:
    """The groups whose v is a mean of the gradients' squares alone."""
    stepping = stepping_optimizer(optimizer)
    own = dict(zip(map(id, stepping.param_groups), optimizer.param_groups, strict=True))
    decoupled = getattr(stepping, "adam_w_mode", True)  # as DeepSpeed's optimizers say it
    for group, moments in moments_of(stepping):
        if not group.get("weight_decay") or group.get("decoupled_weight_decay", decoupled):
            yield own[id(group)], moments
