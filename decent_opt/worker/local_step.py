"""The base optimizer's step: on this worker's gradients, or on the mean of all workers' where one is due.

A mean is due in the warm-up, and where the base learns from averages (`gradients.LearnsFromAverages`).
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.algorithms.adam.detect import LearnsFromAverages, is_adam
from decent_opt.algorithms.base import Algorithm, exact_average_stats
from decent_opt.algorithms.gradient_allreduce.exact import average_gradients_
from decent_opt.state.param_groups import PERIOD, ROUND, STEP, WARMUP, round_is_due
from decent_opt.worker.peer_loss import Surviving, UnevenData

logger = logging.getLogger(__name__)
Closure = Callable[[], Any]


def called(closure: Closure) -> Closure:
    """Call it now, and return one that gives this loss the first time. `LocalStep.prepare` needs the gradients."""
    with torch.enable_grad():
        losses = [closure()]
    return lambda: losses.pop() if losses else closure()


@untraced
def is_state_probe(optimizer: torch.optim.Optimizer, closure: Callable[[], Any] | None) -> bool:
    """Is this call of `step` only meant to create the optimizer's state, and no training step?

    torch.distributed.checkpoint (`get_optimizer_state_dict`, `set_optimizer_state_dict`) steps an optimizer without
    state once, with lr 0 and zero gradients, on one rank or on all. The first step of a warm-up from lr 0 on an empty
    batch looks the same, so this function looks for the caller.
    """
    if closure is not None or optimizer.state:
        return False
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_name != "_init_optim_state":
        frame = frame.f_back
    if frame.f_code.co_name != "_init_optim_state":
        return False
    # Last, because the host waits for a rate on an accelerator.
    rates = [group.get("lr") for group in optimizer.param_groups]
    return all(lr is not None and not float(lr) for lr in rates)


@dataclass
class Scaling:
    """What the GradScaler says about the current step.

    It may find an overflow on one rank only, and that rank has to skip its update and still count the step. Torch's
    GradScaler calls `step` in every case if the optimizer has `_step_supports_amp_scaling`, and sets `found_inf` on it
    and, if the gradients are still scaled, `grad_scale`.

    Attributes:
        grad_scale: gradients have to be divided by it; None if they are unscaled already.
        found_inf: not 0 if a gradient of this rank is not finite; None without a GradScaler.
    """

    grad_scale: Tensor | None
    found_inf: Tensor | None

    @classmethod
    def of(cls, optimizer: torch.optim.Optimizer) -> Scaling:
        """Read what the GradScaler has set."""
        return cls(getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None))

    @property
    def overflowed(self) -> bool:
        """Must the update be skipped? This waits for the accelerator, as GradScaler.step itself does."""
        return self.found_inf is not None and bool(self.found_inf)

    def unscale_(self, parameters: Iterable[Tensor]) -> None:
        """g <- g / scale, once."""
        if self.grad_scale is None:
            return
        inverse = self.grad_scale.double().reciprocal().float()
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(inverse.to(parameter.grad.device))
        self.grad_scale = None


def scaled_step(optimizer: torch.optim.Optimizer, scaling: Scaling, parameters: Iterable[Tensor]) -> Any:
    """Step an optimizer on gradients that may be scaled; skip the step if they have overflowed."""
    if getattr(optimizer, "_step_supports_amp_scaling", False):
        # Fused optimizers divide and skip in their kernel, and the host does not wait.
        optimizer.grad_scale, optimizer.found_inf = scaling.grad_scale, scaling.found_inf  # type: ignore[attr-defined]
        try:
            return optimizer.step()
        finally:
            del optimizer.grad_scale, optimizer.found_inf  # type: ignore[attr-defined]
    scaling.unscale_(parameters)
    return None if scaling.overflowed else optimizer.step()


class LocalStep:
    """Steps a base optimizer of a runner's replica: there may be several.

    Args:
        learner: the base, if it learns from averaged gradients.
        data: says whether any worker still has batches.
        surviving: see `survival.Surviving`.

    Attributes:
        workers: returns how many workers take steps of their own. It has to be the same on ranks with copies of one
            model, or their moments would differ.
    """

    def __init__(
        self, algorithm: Algorithm, learner: LearnsFromAverages | None, data: UnevenData, surviving: Surviving
    ) -> None:
        self.algorithm, self._learner, self._data, self._surviving = algorithm, learner, data, surviving
        self.workers: Callable[[], int] = lambda: self.algorithm.transport.size
        self._said_what_is_left = False

    @property
    def averages_gradients(self) -> bool:
        """Does the next step use the workers' mean gradient?"""
        group = self.algorithm.group
        if self.algorithm.transport.size == 1 or group[STEP] < self.algorithm.no_exchange_before:
            return False
        return group[STEP] < group[WARMUP] or (
            self._learner is not None
            and round_is_due(group[STEP], group[PERIOD], group[WARMUP])
            and self._learner.wants_average(group[ROUND] // self.algorithm.parts)
        )

    def end_learning(self) -> None:
        """Tell the learner that the warm-up is over, if it is; also on a worker that has joined the others later."""
        group = self.algorithm.group
        if self._learner is not None and group[STEP] >= group[WARMUP]:
            self._learner.end_warmup(self.algorithm.transport.size)

    def corrects(self, base: torch.optim.Optimizer) -> bool:
        """Is its second moment corrected in steps on own gradients?"""
        return self.algorithm.config.averaged_moment and self.workers() > 1 and is_adam(base)

    def prepare(self, base: torch.optim.Optimizer, scaling: Scaling) -> bool:
        """Call it right before a step on own gradients, which it unscales. True: call `complete` after the step."""
        if not self.corrects(base):
            return False
        scaling.unscale_(p for group in base.param_groups for p in group["params"])
        left = self.algorithm.before_step(base, self.workers(), scaling.found_inf)
        if left is not None and not self._said_what_is_left and self.algorithm.transport.rank == 0:
            self._said_what_is_left = True
            logger.warning(
                "averaged_moment: workers do not correct the second moment of all parameters of %s, because %s; they "
                "may end at a higher loss than with averaged gradients (see docs/local_adamw.md)",
                *(type(base).__name__, left),
            )
        return True

    def complete(self, base: torch.optim.Optimizer, found_inf: Tensor | None) -> None:
        """Correct the second moment, after the step, to what it would be with averaged gradients."""
        self.algorithm.after_step(base, self.workers(), found_inf)

    def __call__(self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None) -> Any:
        """Take the step, unless the gradients have overflowed."""
        averages = self._mean_gradient_is_due()
        if averages or self.algorithm.recovery.is_recovering() or not self.corrects(base):
            return self._stepped(base, scaling, closure, averages)
        closure = closure and called(closure)
        with self._prepared(base, scaling):
            result = self._stepped(base, scaling, closure, averages)
        self.complete(base, scaling.found_inf)
        return result

    def _prepared(self, base: torch.optim.Optimizer, scaling: Scaling) -> AbstractContextManager[object]:
        """`prepare`; if the base has hooks, which may change gradients, then after the last of them."""
        if not self.algorithm.estimates_second_moment or not getattr(base, "_optimizer_step_pre_hooks", None):
            return nullcontext(self.prepare(base, scaling))
        scaling.unscale_(self._parameters(base).values())
        due = [base]  # a subclass that calls its parent's `step` runs the hooks twice

        def hook(*_: object) -> None:
            if due:
                self.prepare(due.pop(), scaling)

        return base.register_step_pre_hook(hook)

    def _stepped(self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None, averages: bool) -> Any:
        if averages:
            if closure is not None:
                return self._step(base, self._averaging(base, closure))
            scaling.unscale_(self._parameters(base).values())
            anyone_overflowed = self._average_gradients(base, scaling.found_inf)
            # Who has no batch left has no scaler either, and skips what the others skip.
            if scaling.found_inf is not None or self._data.has_batches is False:
                scaling.found_inf = anyone_overflowed
        if scaling.found_inf is None or self.algorithm.recovery.is_recovering():
            return self._step(base, closure)
        return scaled_step(base, scaling, self._parameters(base).values())

    def _step(self, base: torch.optim.Optimizer, closure: Closure | None) -> Any:
        """Step, unless this worker is still recovering from values that were not finite."""
        if not self.algorithm.recovery.is_recovering():
            return base.step(closure)
        with torch.enable_grad():
            loss = None if closure is None else closure()
        if hasattr(base, "sit_out"):  # its step is collective among the ranks of a replica, as Muon's on shards
            base.sit_out()
        return loss

    @untraced
    def _mean_gradient_is_due(self) -> bool:
        """Is a mean gradient due, and has any worker still batches? Collective with uneven data."""
        if not self.averages_gradients:
            return False
        # True also if a peer is lost meanwhile: others may have the answer already, and wait with their gradients.
        goes_on = True
        with self._surviving():
            goes_on = self._data.anyone_goes_on()
        return goes_on and self.averages_gradients

    def _averaging(self, base: torch.optim.Optimizer, closure: Closure) -> Closure:
        """The closure, followed by an average of its gradients."""

        def averaged_closure() -> Any:
            with torch.enable_grad():
                loss = closure()
            self._average_gradients(base)
            if isinstance(loss, Tensor):
                # A line search calls the closure as often as the loss demands, which has to be the same on all workers.
                loss = loss.detach().clone().reshape(1)
                self.algorithm.transport.average_([loss])
                loss = loss[0]
            return loss

        return averaged_closure

    @untraced
    def _average_gradients(self, base: torch.optim.Optimizer, found_inf: Tensor | None = None) -> Tensor:
        """g <- mean of the workers' gradients; if one is lost, of those who are left. See `average_gradients_`."""
        while self.algorithm.group[STEP] >= self.algorithm.no_exchange_before:
            with self._surviving():
                return self._exchange(base, found_inf)
        return torch.zeros((), device=self.algorithm.replica.device) if found_inf is None else found_inf

    @torch.no_grad()
    def _exchange(self, base: torch.optim.Optimizer, found_inf: Tensor | None) -> Tensor:
        began, algorithm = time.perf_counter(), self.algorithm
        algorithm.replica.agree(algorithm.transport)
        replica = algorithm.replica
        parameters = {n: p for n, p in self._parameters(base).items() if replica.is_stepped(p) and replica.keeps(p)}
        overflow, sent = average_gradients_(
            algorithm.transport, parameters, algorithm.bucket_bytes, found_inf, self._learner
        )
        gradients = [p.grad for p in parameters.values() if p.grad is not None]
        algorithm.record("gradient", -1, exact_average_stats(sent, began), gradients)
        return overflow

    def _parameters(self, base: torch.optim.Optimizer) -> dict[str, Tensor]:
        own = {id(p) for group in base.param_groups for p in group["params"]}
        return {name: p for name, p in self.algorithm.replica.every_parameter().items() if id(p) in own}
