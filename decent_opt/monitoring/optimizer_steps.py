"""Pass the optimizers' steps to the step counters, and warn if gradients bypass the attached method."""

from __future__ import annotations

from collections import Counter
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._patching import once
from decent_opt.config.switches import Switch, raise_if_required
from decent_opt.monitoring.announcements import (
    is_awaiting_gradients,
    is_paused,
    may_be_bypassed,
    warn_nothing_compressed,
)
from decent_opt.monitoring.optimizer_events import Order, subscribe
from decent_opt.monitoring.process import is_decentralized, process
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.steps import note_compiled_step, note_step_of

# A step may precede the record of its exchange, and torch calls its hooks twice if a subclass extends `step`.
CHECKED_STEP = 3


@once
def observe_optimizers() -> None:
    """Start following the steps."""
    subscribe("after_step", Order.MONITORING, _after_step)


def _after_step(optimizer: Optimizer) -> None:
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
    check_step(optimizer)


def watch_ddp(module: nn.Module, report: RunReport) -> None:
    """Expect the gradients of the module inside a DDP wrapper in this report, instead of in any earlier one."""
    process.ddp_reports[module] = report


def check_step(optimizer: Optimizer) -> None:
    """Warn if this optimizer has taken its first steps without an exchange. Under `--require`, raise for DDP."""
    if is_paused():  # Such a step is expected to have no exchange, so it is not one of the first steps.
        return
    for module, report in list(process.ddp_reports.items()):
        if not (report.is_new if Switch.REQUIRE.is_on else report.is_awaiting_gradients):  # All ranks must raise.
            del process.ddp_reports[module]
    if not (process.ddp_reports or is_awaiting_gradients()) or not _is_checked_step(optimizer):
        return
    fact = f"the first steps of {type(optimizer).__name__} sent no gradients"
    for module in list(process.ddp_reports):
        if trains(optimizer, module) and not _has_other_method(module):
            report = process.ddp_reports.pop(module)
            name = type(module).__name__
            warning = (
                f"{name} is not compressed: {fact} through decent-opt. Most likely the script does not call its "
                "DistributedDataParallel wrapper, or always uses no_sync(). Compute the loss with the wrapper, and "
                "remove any all-reduce of gradients from the script."
            )
            raise_if_required(warning)
            warn_nothing_compressed(warning, report)
    if is_awaiting_gradients():
        warn_nothing_compressed(
            f"gradients are not compressed: {fact} through decent-opt. Most likely the script reduces them with its "
            "own collectives, or trains another model or optimizer than the one that it has wrapped."
        )


def trains(optimizer: Optimizer, model: nn.Module) -> bool:
    """Return whether the optimizer updates any parameter of the model."""
    stepped = {id(p) for group in optimizer.param_groups for p in group["params"]}
    return any(id(p) in stepped for p in model.parameters())


def has_gradient(optimizer: Optimizer) -> bool:
    """Return whether any of the optimizer's gradients is nonzero on this rank. Nothing is communicated."""
    gradients = (p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None)
    shards = (gradient.to_local() if hasattr(gradient, "to_local") else gradient for gradient in gradients)
    values = (shard.coalesce().values() if shard.is_sparse else shard for shard in shards if not shard.is_meta)
    return any(bool(part.any()) for part in values)


def _is_checked_step(optimizer: Optimizer) -> bool:
    """Count a step unless it only creates the optimizer's state, and return whether it is the one to check."""
    steps = process.first_steps.setdefault(optimizer, Counter())
    if CHECKED_STEP in steps.values() or not has_gradient(optimizer):  # The latter waits for the GPU.
        return False
    # ZeRO takes one step in many calls, each with other parameters.
    first: Tensor = next(p for group in optimizer.param_groups for p in group["params"] if p.grad is not None)
    steps[id(first)] += 1
    return steps[id(first)] == CHECKED_STEP


def _has_other_method(module: nn.Module) -> bool:
    """Return whether one of our optimizers synchronizes the module in its own step, which needs no wrapper."""
    ours: list[Any] = [one for one in process.served_optimizers if is_decentralized(one) and trains(one, module)]
    return any(not optimizer.monitor.report.is_new for optimizer in ours)
