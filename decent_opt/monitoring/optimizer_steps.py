"""Say when an optimizer steps. A hook on a model sees only backward passes, of which a step may have many.

Any optimizer ends the step of every model that has exchanged gradients since its last one. Matching them by their
parameters would miss optimizers of master weights, and would count the step of a model with two optimizers twice.
"""

from __future__ import annotations

from typing import Protocol
from weakref import WeakSet

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from decent_opt._compile import untraced
from decent_opt._patching import add_global_hook, once
from decent_opt.monitoring import bypass
from decent_opt.monitoring.activity import connected_optimizers
from decent_opt.monitoring.announcements import may_be_bypassed
from decent_opt.monitoring.report import note_compiled_step


class StepCounter(Protocol):
    """A report, or the collectives of a sharded model."""

    def end_optimizer_step(self) -> None: ...


_counters: WeakSet[StepCounter] = WeakSet()


def count_optimizer_steps(counter: StepCounter) -> None:
    """Call `counter.end_optimizer_step` after the step of every optimizer in this process."""
    observe_optimizers()
    _counters.add(counter)


@once
def observe_optimizers() -> None:
    """Register the hook."""
    add_global_hook(register_optimizer_step_post_hook, _after_step)


def _after_step(optimizer: Optimizer, *_: object) -> None:
    # Leaving the graph is an error with `fullgraph=True`. Normally gradients were exchanged before the first step.
    if torch.compiler.is_compiling() and not may_be_bypassed():
        note_compiled_step()
    else:
        _end_step(optimizer)


@untraced
def _end_step(optimizer: Optimizer) -> None:
    if optimizer in connected_optimizers:  # Its base optimizer has just taken the same step.
        return
    for counter in list(_counters):
        counter.end_optimizer_step()
    bypass.check_step(optimizer)
