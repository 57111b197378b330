"""Take the base optimizer's step, on this worker's own gradients or on the mean of all workers' gradients.

The mean is used during the warm-up, and whenever a base optimizer that learns from averaged gradients asks for it
(`LearnsFromAverages` in `local_steps/adam/detect.py`). While the rate is high, it is quantized (`high_rate.py`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.local_steps.adam.detect import LearnsFromAverages, is_adam
from decent_opt.local_steps.adam.local_correction import correct_second_moment_, note_before_step
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.mean_gradients import ConnectMean, GradientMean, average_gradients_
from decent_opt.local_steps.messages.stats import exact_average_stats
from decent_opt.local_steps.peer_loss import Surviving
from decent_opt.local_steps.state.param_groups import PERIOD, ROUND, STEP, WARMUP, round_is_due
from decent_opt.local_steps.state.period_fit import is_rate_high
from decent_opt.local_steps.uneven_data import UnevenData
from decent_opt.replica.muon_bits import bits_for
from decent_opt.replica.optimizer_step import Closure, Scaling, called, needs_closure, scaled_step

logger = logging.getLogger(__name__)


class LocalStep:
    """Takes the step of a base optimizer. A replica may have several, so the methods take it as an argument.

    Args:
        learner: the base optimizer if it learns from averaged gradients, else None.
        data: tracks whether any worker still has batches.
        surviving: returns the context that handles the loss of a peer (`Surviving` in `peer_loss.py`).
        connect_mean: creates the quantized mean.

    Attributes:
        workers: returns the number of workers that take steps of their own. Ranks that hold copies of one model must
            get the same number, or their moments would diverge.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        learner: LearnsFromAverages | None,
        data: UnevenData,
        surviving: Surviving,
        connect_mean: ConnectMean,
    ) -> None:
        self.algorithm = algorithm
        self._learner = learner
        self._data = data
        self._surviving = surviving
        self._connect_mean = connect_mean
        self.workers: Callable[[], float] = lambda: self.algorithm.transports.effective_workers
        self._warned_uncorrected = False
        self._quantized: GradientMean | None = None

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
    def quantized_mean(self) -> GradientMean:
        """The all-reduce of those steps. The first use with the present workers is collective."""
        if self._quantized is None or self._quantized.transports != self.algorithm.transports:
            bits = bits_for(self.algorithm.replica.stepping)
            self._quantized = self._connect_mean(self.algorithm.transports, bits, self.algorithm.bucket_bytes)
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
