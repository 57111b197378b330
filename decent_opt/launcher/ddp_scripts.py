"""Give every DistributedDataParallel model of an unmodified script the quantized all-reduce.

The ranks connect when the model is constructed, which is collective anyway. The hook is registered before the first
backward pass. Only then is it known whether the script calls decent_opt itself.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import nn
from torch.distributed import utils
from torch.nn.parallel import DistributedDataParallel

from decent_opt._compile import untraced
from decent_opt._patching import DDP, is_in_integration, patch
from decent_opt._private_api import DDP_BROADCAST, LAUNCHER_DDP
from decent_opt.config.merge import merge
from decent_opt.config.switches import check_not_elastic
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import Attachment, attachment_of
from decent_opt.integrations._internal.broadcasts import differing_tensors
from decent_opt.integrations._internal.ddp.no_sync import is_grad_sync_disabled
from decent_opt.integrations._internal.ddp.script_hooks import (
    DDPAdapter,
    Hook,
    accept_later_hook,
    check_reducer,
    hook_of,
    install_hook,
    is_installed,
    report_replaced,
)
from decent_opt.integrations._internal.fallback import is_default_method, is_left_plain
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook
from decent_opt.launcher.decision import (
    current_job,
    may_stay_plain,
    plain_if_unsupported,
)
from decent_opt.launcher.messages import (
    announce,
    print_rank0,
    tell_state_is_unsaved,
)
from decent_opt.monitoring.optimizer_steps import trains, watch_ddp
from decent_opt.monitoring.process import process


def patch_ddp(parallel: Any) -> None:
    """Patch DistributedDataParallel so that it averages gradients with the quantized all-reduce."""
    ddp = parallel.DistributedDataParallel
    original_init = ddp.__init__
    original_lazy_init: Any = getattr(ddp, "_lazy_init", None)
    original_join_hook = ddp.join_hook
    original_register = ddp.register_comm_hook
    original_register_builtin: Any = getattr(ddp, "_register_builtin_comm_hook", None)

    @functools.wraps(original_init)
    def __init__(self: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        original_init(self, *args, **kwargs)
        if not (is_in_integration() or is_left_plain(self)) and self.process_group.size() > 1:
            with plain_if_unsupported(self):
                LAUNCHER_DDP.check(self)
                if not merge().has_rounds:
                    check_reducer(self)
                    _connect(self)
        script.ddp_models[self] = None

    @untraced
    def _lazy_init(self: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        if torch.is_grad_enabled():  # Otherwise DDP calls this again before the next forward pass.
            original_lazy_init(self, *args, **kwargs)
            _register_hook(self)

    @functools.wraps(original_join_hook)
    def join_hook(self: DistributedDataParallel, **kwargs: Any) -> Any:
        _register_hook(self)  # A rank without any batch answers the others without a forward pass.
        return original_join_hook(self, **kwargs)

    @functools.wraps(original_register)
    def register_comm_hook(self: DistributedDataParallel, state: object, hook: Any) -> None:
        if not _intercept(self, Hook(hook, state)):
            original_register(self, state, hook)

    def _register_builtin_comm_hook(self: DistributedDataParallel, comm_hook_type: object) -> None:
        if not _intercept(self, Hook(str(comm_hook_type))):
            original_register_builtin(self, comm_hook_type)

    patch(DDP, __init__=__init__, join_hook=join_hook, register_comm_hook=register_comm_hook)
    # If either is missing, the constructor reports it, and scripts without DDP still work.
    if original_lazy_init is not None and original_register_builtin is not None:
        patch(DDP, _lazy_init=_lazy_init, _register_builtin_comm_hook=_register_builtin_comm_hook)
    if DDP_BROADCAST.is_available():
        _skip_equal_broadcasts()


def _skip_equal_broadcasts() -> None:
    """Patch the broadcast of the model in DDP's constructor and at the end of `join`."""
    original = utils._sync_params_and_buffers

    @functools.wraps(original)
    def broadcast(process_group: Any, module_states: list[torch.Tensor], *args: Any, **kwargs: Any) -> None:
        original(process_group, differing_tensors(module_states, process_group), *args, **kwargs)

    patch(utils.__name__, _sync_params_and_buffers=broadcast)


def has_allreduce(model: DistributedDataParallel) -> bool:
    """Return whether the model has the quantized all-reduce, or is about to get it."""
    return model in script.pending_hooks or any(hook is quantized_hook for hook, _ in model._comm_hooks)


def _connect(model: DistributedDataParallel) -> None:
    """Connect a new model's ranks, unless their network is fast. Collective."""
    config = merge()
    state = QuantizedState.around(QuantizedAllReduce.from_config(config, model.process_group), config)
    adapter = DDPAdapter(model, state)
    # Decided now, because one rank may run the first forward pass alone.
    team = current_job().team_of(Attachment(adapter, adapter.layout(), config, None, state.allreduce))
    if team.is_plain and is_default_method():
        state.close()
    else:
        state.allreduce.use_device(model.device)
        script.pending_hooks[model] = state
        watch_ddp(model.module, state.monitor.report)


def _intercept(model: DistributedDataParallel, hook: Hook) -> bool:
    """Handle a hook that the script registers, and return False if DDP must register it as usual."""
    if is_installed(model):
        accept_later_hook(model, hook)
        return True
    if model in script.pending_hooks and hook.is_mean_of(model):
        report_replaced(model, hook, script.pending_hooks[model].allreduce)
        return True
    return False


def _register_hook(model: DistributedDataParallel) -> None:
    """Register the hook on a model that is waiting for it, unless the script has its own hook or calls decent_opt."""
    state = script.pending_hooks.pop(model, None)
    if state is None:
        return
    hook = hook_of(model)
    has_own_hook = hook is not None and hook.is_ours
    has_own_optimizer = any(trains(own, model) for own in process.served_optimizers)
    if has_own_hook or has_own_optimizer or is_grad_sync_disabled(model) or is_left_plain(model):
        state.close()
        return
    check_not_elastic("an unmodified loop")
    with may_stay_plain():
        has_our_hook = install_hook(model, state)
    if hook is not None and not has_our_hook:
        current_job().fall_back(f"Its communication hook {hook.name} runs unchanged.")
    if not has_our_hook or (attachment := attachment_of(model)) is None:
        state.close()
        return
    state.allreduce.index(model.module.parameters())
    announce(attachment, type(model.module).__name__)
    if state.allreduce.blocks is not None:
        tell_state_is_unsaved()
    if attachment.config.buffers is not None:
        print_rank0("the option buffers has no effect here, because DistributedDataParallel broadcasts them itself")


def ddp_around(module: nn.Module) -> DistributedDataParallel | None:
    """Return the DDP model that wraps a module, or None."""
    return next((model for model in script.ddp_models if model.module is module), None)
