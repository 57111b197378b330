"""Let a rank that skips `optimizer.step()` on its own take part in that step's round.

A condition on the gradients is the same on all ranks under DDP, but not with local steps. So every rank counts what
all ranks do alike between two steps: training passes, collectives and barriers. A rank that gets further than in its
last steps looks at the others' counts (`Rendezvous.catch_up`). If one has stepped before this point, it takes an empty
step. Steps that repeat one pattern never wait.

A forward pass without a backward pass may be a skipped step, but also a sample or a batch that is drawn again, which
DDP allows on one rank. Only the next collective or barrier shows whether that rank has fallen behind.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable
from functools import wraps
from typing import Any
from weakref import WeakMethod

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._patching import COLLECTIVES_OF_SCRIPTS, patch
from decent_opt.integrations._internal.launcher.rendezvous import COLLECTIVES, FIRST_PASSES, PASSES
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.monitoring.optimizer_events import Order, subscribe
from decent_opt.state.initial_sync import parameters_of


def patch_skips() -> None:
    """Follow the script's collectives, and its calls of `zero_grad`."""
    patch("torch.distributed", **{name: _counted(getattr(dist, name)) for name in COLLECTIVES_OF_SCRIPTS.split()})
    subscribe("zero_grad", Order.METHOD, _before_zero_grad)


def follow_skips(model: nn.Module, skip_step: Callable[[], None]) -> None:
    """Call a bound method in place of each step that this rank misses, for the model that was registered last."""
    script.skip_step = WeakMethod(skip_step)
    if count_pass not in model._forward_pre_hooks.values():
        model.register_forward_pre_hook(count_pass, prepend=True)  # before FSDP2 gathers the weights


@untraced
def count_pass(model: nn.Module, *_: object) -> None:
    """Count a forward pass. Only the first after `zero_grad` shows a skip, since ranks may accumulate unequally."""
    if not (torch.is_grad_enabled() and model.training):
        return
    end_open_steps()
    if script.has_cleared_gradients:
        script.has_cleared_gradients = False
        reach(PASSES, FIRST_PASSES)
    elif (rendezvous := script.rendezvous) is not None:
        if script.has_called_zero_grad and rendezvous.counts[PASSES]:
            rendezvous.dropped_passes += 1
        rendezvous.count(PASSES)
    script.has_called_zero_grad = False


@untraced
def reach(*kinds: str) -> None:
    """Count a point that all ranks reach after the same step, and complete that step if this rank has not."""
    end_open_steps()
    if (rendezvous := script.rendezvous) is None:
        return
    has_trained = rendezvous.counts[PASSES] > 0
    rendezvous.count(*kinds)
    if (skip_step := script.skip_step()) is None:
        return
    may_be_behind = not has_trained or rendezvous.catch_up(kinds, skip_step)
    if may_be_behind and PASSES not in kinds:
        while rendezvous.dropped_passes and rendezvous.catch_up(kinds, skip_step):
            rendezvous.dropped_passes -= 1
        rendezvous.dropped_passes = 0


def end_open_steps() -> None:
    """End the steps that only some of a model's optimizers have taken."""
    for end_step in list(script.open_steps.values()):
        end_step()


def _before_zero_grad(owner: Optimizer | nn.Module) -> None:
    script.has_called_zero_grad = True
    if not script.has_cleared_gradients:
        parameters = owner.parameters() if isinstance(owner, nn.Module) else parameters_of(owner)
        script.has_cleared_gradients = any(p.grad is not None for p in parameters)


def _counted(collective: Callable[..., Any]) -> Callable[..., Any]:
    names = list(inspect.signature(collective).parameters)

    @wraps(collective)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling() and threading.current_thread() is threading.main_thread():
            group = dict(zip(names, args, strict=False), **kwargs).get("group")
            if group is None or group is dist.group.WORLD:
                reach(COLLECTIVES)
        return collective(*args, **kwargs)

    return call
