"""Decide before each training pass of an unmodified DDP script where its gradients go under local steps.

If an optimizer holds the model's parameters, the gradients stay local from the first pass on. One rank may run a
forward pass alone, so the workers connect only at the end of the backward pass, which DDP requires of all ranks.
Without an optimizer, the model is plain DDP.

Scripts and frameworks turn DDP's synchronization on and off, so its flags cannot keep gradients local. The model loses
its `Reducer` instead, and gets a new one for a warm-up, or if the script calls decent-opt itself.
"""

from __future__ import annotations

import functools
import gc
from collections.abc import Callable
from typing import Any
from weakref import ref

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from decent_opt._compile import untraced
from decent_opt._patching import DDP, once, patch
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.ddp.no_sync import drop_reducer, has_reducer, is_grad_sync_disabled
from decent_opt.integrations._internal.ddp.script_hooks import Hook, restore_reducer
from decent_opt.integrations._internal.fallback import is_left_plain
from decent_opt.integrations._internal.launcher.averaging import average_replicas
from decent_opt.integrations._internal.launcher.bypasses import ManualUpdates
from decent_opt.integrations._internal.launcher.ddp_scripts import has_allreduce
from decent_opt.integrations._internal.launcher.loops import (
    DDPLoop,
    find_obstacle,
    hook_obstacle,
    loop_of,
    loops_of,
    start_loop,
)
from decent_opt.integrations._internal.launcher.skips import count_pass, has_all_ranks
from decent_opt.integrations._internal.launcher.stages import choose_members
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.monitoring.optimizer_events import Order, subscribe
from decent_opt.monitoring.optimizer_steps import trains
from decent_opt.monitoring.process import process
from decent_opt.state.initial_sync import parameters_of
from decent_opt.state.replica import mixer_of
from decent_opt.worker.backward_hooks import after_backward
from decent_opt.worker.worker import Worker


class Passes:
    """The training passes of one DDP wrapper."""

    def __init__(self, model: DistributedDataParallel) -> None:
        self._model = ref(model)
        self._hooks: list[RemovableHandle] = []
        self._is_collective = False
        self._is_plain = True
        self._had_loop = False
        self._steps = 0
        self._since_step = 0
        self._in_last_step = 0
        self._updates = ManualUpdates()

    def before_pass(self, model: DistributedDataParallel, loop: DDPLoop | None) -> None:
        """Set whether DDP averages, and watch the backward pass if anything is to be done after it."""
        self._is_plain = not _has_optimizer(model) if loop is None else loop.rounds.averages_gradients
        self._had_loop = loop is not None
        (restore_reducer if self._is_plain else drop_reducer)(model)
        if loop is not None and loop.steps != self._steps:
            self._steps = loop.steps
            self._in_last_step = self._since_step
            self._since_step = 0
            self._updates = ManualUpdates()
        self._since_step += 1
        self._is_collective = model.require_backward_grad_sync
        if not self._hooks and (loop is None or loop.rounds.averages_gradients or self._is_check_due()):
            trained = (p for p in model.parameters() if p.requires_grad)
            self._hooks = [p.register_post_accumulate_grad_hook(self._begin_backward) for p in trained]

    def _is_check_due(self) -> bool:
        """Return whether to look for manual updates. That waits for the device, so regular steps never do."""
        return self._since_step > 2 * self._in_last_step

    @untraced
    def _begin_backward(self, _: Tensor) -> None:
        if self._hooks:
            after_backward(self._end_backward)
        while self._hooks:
            self._hooks.pop().remove()

    @untraced
    def _end_backward(self) -> None:
        model = self._model()
        if model is None or ((loop := loop_of(model)) is None and not _awaits_loop(model)):
            return
        if self._is_check_due():
            self._updates.check(model.module)
        if not self._is_collective:
            return
        if loop is None and self._is_plain:
            script.plain_passes[model] = script.plain_passes.get(model, 0) + 1
        elif loop is None and _has_optimizer(model):
            loop = start_loop(model)
            with torch.enable_grad():
                count_pass(model)  # This pass has begun without the hook.
        if loop is not None and not (self._had_loop or self._is_plain):
            loop.average_first_gradients(model)
        if loop is not None and loop.rounds.averages_gradients:
            loop.report_all_reduce(model)


@once
def patch_ddp_passes() -> None:
    """Patch DDP to start local steps, and to leave them to a script that calls decent-opt itself."""
    ddp = DistributedDataParallel
    original_init = ddp.__init__
    pre_forward = ddp._pre_forward
    all_reduce = dist.all_reduce

    @functools.wraps(original_init)
    def __init__(self: DistributedDataParallel, module: torch.nn.Module, *args: Any, **kwargs: Any) -> None:
        if any(loop in script.stepped for loop in loops_of(module.parameters())):
            average_replicas()  # The constructor would broadcast rank 0's replica.
        original_init(self, module, *args, **kwargs)

    @functools.wraps(pre_forward)
    def _pre_forward(self: DistributedDataParallel, *inputs: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled():
            _before_pass(self)
        return pre_forward(self, *inputs, **kwargs)

    @functools.wraps(all_reduce)
    def counted_all_reduce(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        group = args[1] if args[1:] else kwargs.get("group")
        if not torch.compiler.is_compiling() and has_all_ranks(group):
            script.all_reduced += tensor.numel()
        return all_reduce(tensor, *args, **kwargs)

    patch(
        DDP,
        __init__=__init__,
        _pre_forward=_pre_forward,
        register_comm_hook=_checking_hook(ddp.register_comm_hook),
        _register_builtin_comm_hook=_checking_hook(ddp._register_builtin_comm_hook),
    )
    patch("torch.distributed", all_reduce=counted_all_reduce)
    subscribe("decentralize", Order.LAUNCHER, _leave_to_script)


def loop_for(model: DistributedDataParallel) -> DDPLoop | None:
    """Return a wrapper's loop, which starts now if the next pass would start it. Collective in that case."""
    if loop_of(model) is None and _awaits_loop(model) and _has_optimizer(model):
        start_loop(model)
    return loop_of(model)


@untraced
def _before_pass(model: DistributedDataParallel) -> None:
    if (loop := loop_of(model)) is not None or _awaits_loop(model):
        if model not in script.passes:
            script.ddp_models.setdefault(model)  # It may be a copy.
            script.passes[model] = Passes(model)
        script.passes[model].before_pass(model, loop)
    elif not is_grad_sync_disabled(model):
        (drop_reducer if _is_mixed_by_script(model) else restore_reducer)(model)


def _awaits_loop(model: DistributedDataParallel) -> bool:
    """Return whether it is for the launcher to give a wrapper local steps."""
    if is_grad_sync_disabled(model) or has_allreduce(model) or is_left_plain(model) or model.process_group.size() == 1:
        return False
    if any(Hook(*hook).is_ours for hook in model._comm_hooks) or any(_served_optimizers(model)):
        return False
    is_resumed = any(trains(optimizer, model) for optimizer in script.resumed_optimizers)
    return is_resumed or merge().has_rounds or bool(loops_of(model.parameters()))


def _served_optimizers(model: DistributedDataParallel) -> list[Any]:
    return [own for own in process.served_optimizers if trains(own, model)]


def _is_mixed_by_script(model: DistributedDataParallel) -> bool:
    """Return whether a wrapper is a further one for an optimizer that takes local steps without DDP's help."""
    if model._comm_hooks or not all(mixer_of(p) for p in model.parameters() if p.requires_grad):
        return False
    return any(isinstance(getattr(own, "rounds", None), Worker) for own in _served_optimizers(model))


def _has_optimizer(model: DistributedDataParallel) -> bool:
    """Return whether local steps can begin with this pass. If there is an obstacle, the first step reports it."""
    if not (loops_of(model.parameters()) or any(trains(one, model) for one in script.optimizers)):
        return False
    if has_reducer(model):
        gc.collect()  # What the script has dropped must be gone on all ranks.
    if loops := loops_of(model.parameters()):
        if obstacle := find_obstacle(model, loops[0].members):
            raise ConfigError(obstacle)
        return True
    members = choose_members(model.parameters(), [])
    return bool(members) and not find_obstacle(model, members)


def _checking_hook(register: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(register)
    def register_hook(self: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        if (loop := loop_of(self)) is not None:
            hook = Hook(kwargs.get("hook") or [*args, *kwargs.values()][-1])
            if not hook.is_ours:
                raise ConfigError(hook_obstacle(hook))
            loop.end()
        if not is_grad_sync_disabled(self):
            restore_reducer(self)
        register(self, *args, **kwargs)

    return register_hook


def _leave_to_script(optimizer: Optimizer) -> None:
    for loop in loops_of(parameters_of(optimizer)):
        loop.end()
