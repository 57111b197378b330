"""Count a model's optimizer steps, so that all its ranks have the same number.

An optimizer's step is not an event that ranks share: a loss scaler may skip it on one of them, and rank 0 may train
something else on the side. An exchange of gradients is such an event, but a step may have several. So:

    1. each rank notes when its optimizer steps
    2. at the beginning of an exchange, the ranks vote on whether any of them has done so since the last one
    3. if so, the exchange belongs to a new step

The vote runs in the background, and a rank that has stepped knows its result without waiting. Engines that manage
accumulation themselves end each step on all ranks, and need no vote.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from decent_opt._debug import debug
from decent_opt.monitoring.process import process

Vote = Callable[[bool], Callable[[], bool]]
"""Starts a logical OR over the ranks, and returns a function that waits for the result."""


class StepCounter:
    """Numbers the steps of one model.

    Args:
        on_step_end: Called when this rank learns that a step has ended. It may be called again for the same step.

    Attributes:
        is_exchanging: Whether an exchange has begun and not ended.
        ignores_optimizers: Whether the method calls `end_step` for the optimizers that it serves.
    """

    def __init__(self, on_step_end: Callable[[], None]) -> None:
        self.is_exchanging = False
        self.ignores_optimizers = False
        self._on_step_end = on_step_end
        self._number = 0
        self._has_ended = True
        self._vote: Vote | None = None
        self._wait_for_vote: Callable[[], bool] = lambda: False
        self._needs_vote = False
        self._trains_model: Callable[[Optimizer], bool] = lambda _: True
        self._is_own: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()

    @property
    def number(self) -> int:
        """The step of the latest exchange, from 1. It is the same on all ranks."""
        self.settle()
        return self._number

    @property
    def completed(self) -> int:
        """The steps that this rank knows to have ended. It never waits, and lags behind on a rank that has skipped."""
        count_compiled_step()
        return self._number - (not self._has_ended)

    def follow_optimizers(self) -> None:
        """Let torch's optimizers end the steps."""
        process.counters.add(self)

    def follow_engine(self) -> None:
        """Ignore torch's optimizers, because the engine calls `end_step` on all ranks."""
        process.counters.discard(self)

    def agree_by(self, vote: Vote | None, trains_model: Callable[[Optimizer], bool]) -> None:
        """Connect the counter to those of the model's other ranks, and tell it how to recognize its optimizers."""
        self._vote = vote
        self._trains_model = trains_model
        self._is_own.clear()

    def begin_exchange(self) -> None:
        """Run steps 2 and 3. Collective."""
        count_compiled_step()
        self.settle()
        if self._vote is not None and self._number:
            debug("vote on whether step %d has ended: %s", self._number, self._has_ended)
            self._wait_for_vote()  # so that votes cannot pile up
            self._wait_for_vote = self._vote(self._has_ended)
            self._needs_vote = not self._has_ended
        self._number += self._has_ended
        self._has_ended = False
        self.is_exchanging = True

    def settle(self) -> None:
        """Count a step that only other ranks have taken."""
        if self._needs_vote:
            self._needs_vote = False
            if self._wait_for_vote():
                debug("vote: another rank has ended step %d", self._number)
                self._number += 1
                self._on_step_end()

    def end_step(self) -> None:
        """Run step 1."""
        self.settle()
        self._has_ended = True
        self._on_step_end()

    def note_step_of(self, optimizer: Optimizer) -> None:
        """End the step, unless the optimizer trains something else."""
        if self.ignores_optimizers:
            return
        if optimizer not in self._is_own:
            self._is_own[optimizer] = self._trains_model(optimizer)
        # If no optimizer has the model's parameters, any may have its master weights.
        if self._is_own[optimizer] or not any(self._is_own.values()):
            self.end_step()


def note_step_of(optimizer: Optimizer) -> None:
    """Pass an optimizer's step to the counters of all models."""
    for counter in list(process.counters):
        counter.note_step_of(optimizer)


def note_compiled_step() -> None:
    """Have an optimizer's step counted later. This reads nothing, so `torch.compile` never has to recompile."""
    process.has_compiled_step = True


def count_compiled_step() -> None:
    """End the step of all models, if a compiled optimizer has stepped since the last call."""
    if process.has_compiled_step:
        process.has_compiled_step = False
        for counter in list(process.counters):
            counter.end_step()
