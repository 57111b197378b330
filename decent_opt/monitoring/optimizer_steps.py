"""The process-wide hook that passes the steps of torch's optimizers to the step counters."""

from __future__ import annotations

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from decent_opt._compile import untraced
from decent_opt._patching import add_global_hook, once
from decent_opt.monitoring import bypass
from decent_opt.monitoring.announcements import may_be_bypassed
from decent_opt.monitoring.process import is_decentralized
from decent_opt.monitoring.steps import note_compiled_step, note_step_of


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
    if is_decentralized(optimizer):  # Its base optimizer has just taken the same step.
        return
    note_step_of(optimizer)
    bypass.check_step(optimizer)
