"""Take the base optimizer's step, on this worker's own gradients or on the mean of all workers' gradients.

The mean is used during the warm-up, and whenever a base optimizer that learns from averaged gradients asks for it
(`LearnsFromAverages` in `local_steps/adam/detect.py`). While the rate is high, it is quantized (`high_rate.py`).
"""

from __future__ import annotations

import logging
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.local_steps.adam.detect import LearnsFromAverages, is_adam
from decent_opt.local_steps.adam.local_correction import correct_second_moment_, note_before_step
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.mean_gradients import QuantizedMean, average_gradients_
from decent_opt.local_steps.messages.stats import exact_average_stats
from decent_opt.local_steps.peer_loss import Surviving, UnevenData
from decent_opt.local_steps.state.param_groups import PERIOD, ROUND, STEP, WARMUP, round_is_due
from decent_opt.local_steps.state.period_fit import is_rate_high
from decent_opt.local_steps.state.sharding import needs_closure

logger = logging.getLogger(__name__)
Closure = Callable[[], Any]


def called(closure: Closure) -> Closure:
    """Evaluate a closure now, and return a closure whose first call returns that loss without evaluating again.

    `LocalStep.prepare` needs the gradients before the base optimizer would call the closure.
    """
    with torch.enable_grad():
        losses = [closure()]
    return lambda: losses.pop() if losses else closure()


def closure_in(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Closure | None:
    """Return the closure among the arguments of a step hook, which begin with the optimizer."""
    closure: Closure | None = args[1] if len(args) > 1 else kwargs.get("closure")
    return closure if callable(closure) else None


def with_closure(args: tuple[Any, ...], kwargs: dict[str, Any], closure: Closure) -> Any:
    """Return the result with which a step pre-hook replaces the closure."""
    return ((args[0], closure, *args[2:]), kwargs) if len(args) > 1 else (args, {**kwargs, "closure": closure})


@untraced
def is_state_probe(optimizer: torch.optim.Optimizer, closure: Callable[[], Any] | None) -> bool:
    """Return whether this call of `step` only creates the optimizer's state, and is not a training step.

    If an optimizer has no state, `get_optimizer_state_dict` and `set_optimizer_state_dict` of
    torch.distributed.checkpoint step it once, with a learning rate of 0 and zero gradients, on one rank or on all. The
    first step of a learning rate warm-up on an empty batch looks the same, so this function inspects the call stack.
    """
    if closure is not None or optimizer.state:
        return False
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe()))
    if "torch.distributed.checkpoint.state_dict" not in callers:
        return False
    # This check comes last, because reading a learning rate from an accelerator synchronizes with it.
    rates = [group.get("lr") for group in optimizer.param_groups]
    return all(lr is not None and not float(lr) for lr in rates)


@dataclass
class Scaling:
    """The loss scale and the overflow flag that a GradScaler has set for the current step.

    An overflow may occur on one rank only, which must then skip its update but still count the step. If an optimizer
    has `_step_supports_amp_scaling`, the GradScaler always calls its `step`. Before that it sets `found_inf` on the
    optimizer, and also `grad_scale` if the gradients are still scaled.

    Attributes:
        grad_scale: the factor to divide the gradients by; None if they are already unscaled.
        found_inf: nonzero if a gradient of this rank is not finite; None without a GradScaler.
    """

    grad_scale: Tensor | None
    found_inf: Tensor | None

    @classmethod
    def of(cls, optimizer: torch.optim.Optimizer) -> Scaling:
        """Read the attributes that the GradScaler has set on an optimizer."""
        return cls(getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None))

    @property
    def overflowed(self) -> bool:
        """Whether the update must be skipped. This synchronizes with the accelerator, as `GradScaler.step` does."""
        return self.found_inf is not None and bool(self.found_inf)

    def unscale_(self, parameters: Iterable[Tensor]) -> None:
        """Divide the gradients by the loss scale in place, unless they are already unscaled."""
        if self.grad_scale is None:
            return
        inverse = self.grad_scale.double().reciprocal().float()
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(inverse.to(parameter.grad.device))
        self.grad_scale = None


def scaled_step(optimizer: torch.optim.Optimizer, scaling: Scaling, parameters: Iterable[Tensor]) -> Any:
    """Step an optimizer on gradients that may be scaled, and skip the update if they have overflowed."""
    if getattr(optimizer, "_step_supports_amp_scaling", False):
        # Fused optimizers unscale and skip inside their kernel, without a host synchronization.
        optimizer.grad_scale = scaling.grad_scale  # type: ignore[attr-defined]
        optimizer.found_inf = scaling.found_inf  # type: ignore[attr-defined]
        try:
            return optimizer.step()
        finally:
            del optimizer.grad_scale, optimizer.found_inf  # type: ignore[attr-defined]
    scaling.unscale_(parameters)
    return None if scaling.overflowed else optimizer.step()


class LocalStep:
    """Takes the step of a base optimizer. A replica may have several, so the methods take it as an argument.

    Args:
        learner: the base optimizer if it learns from averaged gradients, else None.
        data: tracks whether any worker still has batches.
        surviving: returns the context that handles the loss of a peer (`Surviving` in `peer_loss.py`).

    Attributes:
        workers: returns the number of workers that take steps of their own. Ranks that hold copies of one model must
            get the same number, or their moments would diverge.
    """

    def __init__(
        self, algorithm: Algorithm, learner: LearnsFromAverages | None, data: UnevenData, surviving: Surviving
    ) -> None:
        self.algorithm = algorithm
        self._learner = learner
        self._data = data
        self._surviving = surviving
        self.workers: Callable[[], float] = lambda: self.algorithm.transports.effective_workers
        self._warned_uncorrected = False
        self._quantized: QuantizedMean | None = None

    @property
    def averages_gradients(self) -> bool:
        """Whether the next step uses the exact mean of the workers' gradients."""
        group = self.algorithm.group
        if self.algorithm.transport.size == 1 or group[STEP] < self.algorithm.no_exchange_before:
            return False
        return group[STEP] < group[WARMUP] or (
            self._learner is not None
            and round_is_due(group[STEP], group[PERIOD], group[WARMUP])
            and self._learner.wants_average(group[ROUND] // self.algorithm.parts)
        )

    @property
    def quantizes_gradients(self) -> bool:
        """Whether this step uses the quantized mean of the workers' gradients."""
        return is_rate_high(self.algorithm.optimizer) and not self.averages_gradients

    @property
    def quantized_mean(self) -> QuantizedMean:
        """The all-reduce of those steps. The first use with the present workers is collective."""
        if self._quantized is None or self._quantized.transports != self.algorithm.transports:
            self._quantized = QuantizedMean(self.algorithm.transports, self.algorithm.bucket_bytes)
        return self._quantized

    def end_learning(self) -> None:
        """Notify the learner if the warm-up is over. This also applies to a worker that joined the run later."""
        group = self.algorithm.group
        if self._learner is not None and group[STEP] >= group[WARMUP]:
            self._learner.end_warmup(self.algorithm.transport.size)

    def corrects(self, base: torch.optim.Optimizer) -> bool:
        """Return whether this optimizer's second moment is corrected in steps on local gradients."""
        is_wanted = self.algorithm.config.averaged_moment and not self.quantizes_gradients
        return is_wanted and self.workers() > 1 and is_adam(base)

    def prepare(self, base: torch.optim.Optimizer, scaling: Scaling) -> bool:
        """Prepare the correction of the second moment. Call this right before a step on local gradients.

        Returns:
            Whether a correction applies. If so, the gradients are now unscaled, and `complete` must follow the step.
        """
        if not self.corrects(base):
            return False
        scaling.unscale_(p for group in base.param_groups for p in group["params"])
        reason = note_before_step(base)
        if reason is not None and not self._warned_uncorrected and self.algorithm.transport.rank == 0:
            self._warned_uncorrected = True
            logger.warning(
                "averaged_moment cannot correct the second moment of every parameter of %s, because %s. The final "
                "loss may be higher than with averaged gradients.",
                type(base).__name__,
                reason,
            )
        return True

    def complete(self, base: torch.optim.Optimizer, found_inf: Tensor | None) -> None:
        """Correct the second moment after the step, to the value that averaged gradients would have given."""
        correct_second_moment_(base, self.workers(), found_inf)

    def __call__(self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None) -> Any:
        """Take the base optimizer's step, unless the gradients have overflowed."""
        averages = self._mean_gradient_is_due()
        if averages or self.algorithm.recovery.is_recovering() or not self.corrects(base):
            return self._run_step(base, scaling, closure, averages)
        closure = closure and called(closure)
        self.prepare(base, scaling)
        result = self._run_step(base, scaling, closure, averages)
        self.complete(base, scaling.found_inf)
        return result

    def use_mean_gradients(
        self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None
    ) -> Closure | None:
        """Average the gradients now or in the returned closure. If a worker has overflowed, `scaling` then says so."""
        if closure is not None:
            return self._averaging_closure(base, closure)
        scaling.unscale_(self._parameters(base).values())
        is_idle = self._data.has_batches is False or all(p.grad is None for p in self._parameters(base).values())
        anyone_overflowed = self._average_gradients(base, scaling.found_inf)
        # An idle worker has no GradScaler, but must skip the same updates as the others.
        if scaling.found_inf is not None or is_idle:
            scaling.found_inf = anyone_overflowed
        return None

    def _run_step(self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None, averages: bool) -> Any:
        """Average the gradients if `averages` is set, then step."""
        if averages and (closure := self.use_mean_gradients(base, scaling, closure)) is not None:
            return self._step_unless_recovering(base, closure)
        if scaling.found_inf is None or self.algorithm.recovery.is_recovering():
            return self._step_unless_recovering(base, closure)
        return scaled_step(base, scaling, self._parameters(base).values())

    def _step_unless_recovering(self, base: torch.optim.Optimizer, closure: Closure | None) -> Any:
        """Step the base optimizer, unless this worker is still recovering from non-finite values."""
        if not self.algorithm.recovery.is_recovering():
            return base.step() if closure is None else base.step(closure)  # A container may take no closure.
        with torch.enable_grad():
            loss = None if closure is None else closure()
        if hasattr(base, "sit_out"):  # its step is collective among the ranks of a replica, as in sharded Muon
            base.sit_out()
        return loss

    @untraced
    def _mean_gradient_is_due(self) -> bool:
        """Return whether averaging is due and any worker still has batches. Collective with uneven data."""
        if not self.averages_gradients:
            return False
        # If a peer is lost here, assume True: other workers may already have the answer and be waiting to average.
        has_batches = True
        with self._surviving():
            has_batches = self._data.anyone_goes_on()
        return has_batches and self.averages_gradients

    def _averaging_closure(self, base: torch.optim.Optimizer, closure: Closure) -> Closure:
        """Return a closure that calls the given one and then averages the gradients and the loss."""

        def averaged_closure() -> Any:
            with torch.enable_grad():
                loss = closure()
            self._average_gradients(base)
            # At a high rate, idle workers take part without a closure, and so without a loss.
            if isinstance(loss, Tensor) and (needs_closure(base) or not self.quantizes_gradients):
                # The loss determines how often a line search calls the closure, so it must be equal on all workers.
                loss = loss.detach().clone().reshape(1)
                self.algorithm.transport.average_([loss])
                loss = loss[0]
            return loss

        return averaged_closure

    @untraced
    def _average_gradients(self, base: torch.optim.Optimizer, found_inf: Tensor | None = None) -> Tensor:
        """Replace the gradients by their mean over the workers, or over the survivors if a peer is lost.

        Returns the overflow flag; see `average_gradients_`.
        """
        while self.algorithm.group[STEP] >= self.algorithm.no_exchange_before:
            with self._surviving():
                return self._all_reduce_gradients(base, found_inf)
        return torch.zeros((), device=self.algorithm.replica.device) if found_inf is None else found_inf

    @torch.no_grad()
    def _all_reduce_gradients(self, base: torch.optim.Optimizer, found_inf: Tensor | None) -> Tensor:
        began = time.perf_counter()
        algorithm = self.algorithm
        algorithm.replica.agree(algorithm.transport)
        replica = algorithm.replica
        parameters = {n: p for n, p in self._parameters(base).items() if replica.is_stepped(p) and replica.keeps(p)}
        quantized = self.quantized_mean if self.quantizes_gradients else None
        overflow, sent = average_gradients_(
            algorithm.transport, parameters, algorithm.bucket_bytes, found_inf, self._learner, quantized
        )
        averaged = [p for p in parameters.values() if p.grad is not None]
        algorithm.record("gradient", -1, exact_average_stats(sent, began), averaged)
        return overflow

    def _parameters(self, base: torch.optim.Optimizer) -> dict[str, Tensor]:
        own = {id(p) for group in base.param_groups for p in group["params"]}
        return {name: p for name, p in self.algorithm.replica.every_parameter().items() if id(p) in own}
