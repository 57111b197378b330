"""Let a rank that skips `optimizer.step()` on its own take part in that step's round.

A condition on the gradients is the same on all ranks under DDP, but not with local steps. So every rank counts what
all ranks do alike between two steps: training passes, collectives and barriers. A rank that gets further than in its
last steps looks at the others' counts (`Rendezvous.catch_up`). If one has stepped before this point, it takes an empty
step. Steps that repeat one pattern never wait.

A forward pass without a backward pass may be a skipped step, but also a sample or a batch that is drawn again, which
DDP allows on one rank. Only the next collective or barrier shows whether that rank has fallen behind.
"""

from __future__ import annotations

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
from decent_opt._signatures import signature
from decent_opt.communication.groups import GROUP_DESCRIPTION
from decent_opt.integrations._internal.launcher.rendezvous import COLLECTIVES, FIRST_PASSES, PASSES, Rendezvous
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.monitoring.optimizer_events import Order, subscribe
from decent_opt.state.initial_sync import parameters_of


class SkipTracker:
    """What this rank's passes and calls of `zero_grad` say about steps that it may have skipped."""

    def __init__(self) -> None:
        self._skip_step: WeakMethod[Callable[[], None]] | None = None
        self._has_called_zero_grad = True  # since the last training pass
        self._has_cleared_gradients = True  # whether such a call found any
        self._dropped_passes = 0  # forward passes without a backward pass, each of which may be a skipped step

    def follow(self, skip_step: Callable[[], None] | None) -> None:
        """Call this bound method in place of each step that the rank misses from now on, or with None, nothing."""
        self._skip_step = None if skip_step is None else WeakMethod(skip_step)
        self._dropped_passes = 0

    def before_zero_grad(self, owner: Optimizer | nn.Module) -> None:
        """Record a call of `zero_grad`."""
        self._has_called_zero_grad = True
        if not self._has_cleared_gradients:
            parameters = owner.parameters() if isinstance(owner, nn.Module) else parameters_of(owner)
            self._has_cleared_gradients = any(p.grad is not None for p in parameters)

    def count_pass(self, rendezvous: Rendezvous | None) -> None:
        """Count a pass. Only the first after `zero_grad` shows a skip, since ranks may accumulate unequally."""
        if self._has_cleared_gradients:
            self._has_cleared_gradients = False
            self.reach(rendezvous, PASSES, FIRST_PASSES)
        elif rendezvous is not None:
            if self._has_called_zero_grad and rendezvous.counts[PASSES]:
                self._dropped_passes += 1
            rendezvous.count(PASSES)
        self._has_called_zero_grad = False

    def reach(self, rendezvous: Rendezvous | None, *kinds: str) -> None:
        """Count a point, and take the steps that other ranks have taken before it."""
        if rendezvous is None:
            return
        has_trained = rendezvous.counts[PASSES] > 0
        rendezvous.count(*kinds)
        if self._skip_step is None or (skip_step := self._skip_step()) is None:
            return
        may_be_behind = not has_trained or rendezvous.catch_up(kinds, skip_step)
        if may_be_behind and PASSES not in kinds:
            while self._dropped_passes > 0 and rendezvous.catch_up(kinds, skip_step):
                self._dropped_passes -= 1
            self._dropped_passes = 0


def skip_tracker() -> SkipTracker:
    """Return the tracker of this process's script."""
    tracker: SkipTracker = script.skips or SkipTracker()
    script.skips = tracker
    return tracker


def patch_skips() -> None:
    """Follow the script's collectives, and its calls of `zero_grad`."""
    names = [name for name in COLLECTIVES_OF_SCRIPTS.split() if hasattr(dist, name)]  # Older versions lack some.
    patch("torch.distributed", **{name: _counted(getattr(dist, name), has_all_ranks) for name in names})
    # A rank may destroy a further group at any time.
    patch("torch.distributed", destroy_process_group=_counted(dist.destroy_process_group, is_default))
    subscribe("zero_grad", Order.METHOD, lambda owner: skip_tracker().before_zero_grad(owner))


def follow_skips(model: nn.Module, skip_step: Callable[[], None]) -> None:
    """Call a bound method in place of each step that this rank misses, for the model that was registered last."""
    skip_tracker().follow(skip_step)
    if count_pass not in model._forward_pre_hooks.values():
        model.register_forward_pre_hook(count_pass, prepend=True)  # before FSDP2 gathers the weights


@untraced
def count_pass(model: nn.Module, *_: object) -> None:
    """Count a forward pass if it is one of training."""
    if torch.is_grad_enabled() and model.training:
        end_open_steps()
        for reads in script.reads:
            if reads.lone is not None:
                reads.lone.hide()
        skip_tracker().count_pass(script.rendezvous)
        settle()


@untraced
def reach(*kinds: str) -> None:
    """Count a point that all ranks reach after the same step, and complete that step if this rank has not."""
    end_open_steps()
    skip_tracker().reach(script.rendezvous, *kinds)
    settle()


def settle() -> None:
    """Let other ranks have the weights, because the script has got past its own edits."""
    for reads in script.reads:
        if reads.lone is not None:
            reads.lone.settle()


def end_open_steps() -> None:
    """End the steps that only some of a model's optimizers have taken."""
    for end_step in list(script.open_steps.values()):
        end_step()


def is_default(group: object) -> bool:
    """Return whether a collective's `group` is the default one."""
    return group is None or group is dist.group.WORLD


def has_all_ranks(group: object) -> bool:
    """Return whether a collective's `group` is the default one, or another group of the script with all ranks."""
    if not isinstance(group, dist.ProcessGroup):
        return group is None
    return group.group_desc != GROUP_DESCRIPTION and dist.is_initialized() and group.size() == dist.get_world_size()


def _counted(collective: Callable[..., Any], counts: Callable[[object], bool]) -> Callable[..., Any]:
    names = list(signature(collective).parameters)

    @wraps(collective)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling() and script.is_own_thread:
            group = dict(zip(names, args, strict=False), **kwargs).get("group")
            if counts(group):
                reach(COLLECTIVES)
        return collective(*args, **kwargs)

    return call
