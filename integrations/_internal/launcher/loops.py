"""Run a plain DistributedDataParallel loop with a method that takes local steps.

Hooks are added to the script's own model and optimizer. The pair is detected at the optimizer's first step, when the
model, the optimizer and the other workers are certain to exist. DDP has already averaged the gradients of that step,
which `first_gradients.py` undoes. The quantized all-reduce needs none of this; see `ddp_scripts.py`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import proxy

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._patching import once, patch_everywhere
from decent_opt.config import DecentConfig, resolve
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.ddp.hosts import DriftGuard, average_inside, choose_hosts, suggest_hosts
from decent_opt.integrations._internal.ddp.no_sync import disable_grad_sync
from decent_opt.integrations._internal.launcher.averaging import (
    patch_averaging_points,
    register_for_averaging,
)
from decent_opt.integrations._internal.launcher.messages import tell_replaced, workers
from decent_opt.integrations._internal.launcher.reads import follow_reads, patch_reads
from decent_opt.integrations._internal.launcher.scalars import patch_scalars, with_shared_norm
from decent_opt.integrations._internal.launcher.skips import follow_skips, patch_skips
from decent_opt.integrations._internal.launcher.stages import Loop, choose_members
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.integrations.ddp import GossipState, gossip_hook
from decent_opt.monitoring.optimizer_events import Order, is_container, subscribe
from decent_opt.monitoring.optimizer_steps import trains
from decent_opt.optim.multi import CombinedOptimizer
from decent_opt.state.optimizer_state import remove_own_entries
from decent_opt.state.sharding import needs_closure
from decent_opt.worker.local_step import is_state_probe
from decent_opt.worker.scaled_steps import clip_for_mean


@once
def patch_local_steps() -> None:
    """Patch the functions that a script uses as if all replicas were identical."""
    clip = with_shared_norm(_clip_for_mean(torch.nn.utils.clip_grad_norm_))
    # When a checkpoint selects the method, the script may already have imported the function by name.
    patch_everywhere("torch.nn.utils", "clip_grad_norm_", clip)
    patch_averaging_points()
    patch_reads()
    patch_scalars()
    patch_skips()
    subscribe("after_step", Order.METHOD, _after_step)
    subscribe("create", Order.METHOD, lambda optimizer: script.optimizers.setdefault(optimizer, None))


class LauncherGossipState(Loop, GossipState):
    """A `GossipState` that works with any DDP model.

    After the warm-up, DDP's synchronization is disabled, so it no longer all-reduces the map of used parameters. With
    `host_size`, DDP continues to average gradients within each host.
    """

    def __init__(self, optimizer: Optimizer, model: DistributedDataParallel) -> None:
        self.model = model
        self._config = resolve(None, {})
        Loop.__init__(self, choose_members(model.parameters(), [optimizer]))
        # The garbage collector cannot see a cycle through DDP's C++ reducer, so only DDP's own list holds this state.
        model.register_comm_hook(proxy(self), gossip_hook)
        model._comm_hooks[-1] = (gossip_hook, self)

    def _attach(self) -> None:
        model = self.model
        optimizer = self.members[0] if len(self.members) == 1 else CombinedOptimizer(self.members)
        config = self._config
        self._hosts, options = choose_hosts(model, optimizer, getattr(config, "host_size", None))
        if isinstance(config, DecentConfig):  # Otherwise `--config` would override these options.
            options = {"config": config, **options}
        # GossipState rejects find_unused_parameters=True, which this class supports, so hide it temporarily.
        find_unused = model.find_unused_parameters
        model.find_unused_parameters = False
        try:
            GossipState.__init__(self, optimizer, ddp=model, **options)
        finally:
            model.find_unused_parameters = find_unused
        self._guard = None if self._hosts is None else DriftGuard(model, self.rounds)
        suggest_hosts(model, self.rounds)
        script.inspected_optimizers.update(self.members)
        register_for_averaging(self)
        follow_reads(model.module, self)
        follow_skips(model, self._skip_step)
        what = f"{type(model.module).__name__} with {self.rounds.replica.kind}"
        tell_replaced(what, workers(), [], merge(), self.rounds.config)

    def _detach(self) -> None:
        # A checkpoint may have selected the method.
        self._config = self.rounds.method.config
        for handle in self._handles:
            handle.remove()
        for member in self.members:
            vars(member)["_step_supports_amp_scaling"] = self._native_scaling[member]
            remove_own_entries(member)

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not is_state_probe(optimizer, None):
            self._begin_update(optimizer)
        arguments = super()._before_step(optimizer, args, kwargs)
        # This collective comes last, because only now can a host that skips this step know of it.
        if self._guard is not None and not (self._stepped or self._probe):
            self._guard.before_step()
        return arguments

    def _step_without_gradients(self, member: Optimizer) -> None:
        if self.rounds.hosts.is_active:  # The rank must apply the gradients of its host's other ranks.
            member.step()
            return
        self._before_step(member, (member,), {})
        self._after_step(member, (member,), {})

    def _count_step(self) -> None:
        self.rounds.after_step()
        if self.rounds.averages_gradients:
            return
        if self._hosts is not None:
            average_inside(self.model, self._hosts.intra_node)
        elif self.model.require_backward_grad_sync:
            # Keep DDP's reducer even though it costs memory: a loop that accumulates gradients may re-enable it.
            # `disable_grad_sync` would free it if gradient_as_bucket_view were set.
            as_bucket_view = self.model.gradient_as_bucket_view
            self.model.gradient_as_bucket_view = False
            disable_grad_sync(self.model)
            self.model.gradient_as_bucket_view = as_bucket_view


def _clip_for_mean(clip: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap `clip_grad_norm_` so that `max_norm` applies to the mean gradient of all workers, as under DDP."""

    def clip_with_first_gradients(parameters: list[Tensor], max_norm: float, *args: Any, **kwargs: Any) -> Tensor:
        with ExitStack() as stack:
            for first in script.first_gradients.values():
                stack.enter_context(first.clipping(parameters, lambda local: clip(local, max_norm, *args, **kwargs)))
            return clip(parameters, max_norm, *args, **kwargs)

    @functools.wraps(clip)
    def clip_grad_norm_(*args: Any, **kwargs: Any) -> Tensor:
        states = (*filter(None, map(_state_of, script.ddp_models)), *script.sharded_loops)
        steps = [state.rounds.scaled_steps for state in states]
        return clip_for_mean(clip_with_first_gradients, steps, *args, **kwargs)

    return clip_grad_norm_


def begin_first_step(optimizer: Optimizer, model: DistributedDataParallel, has_closure: bool) -> None:
    """Start local steps with this step, or after it if its gradients are not known or belong to a host. Collective."""
    if is_container(optimizer):  # Its members step next.
        return
    if (state := _state_of(model)) is not None:
        if is_state_probe(optimizer, None):
            script.inspected_optimizers.discard(optimizer)
        else:
            state.begin_stage(optimizer, model.parameters())
        return
    first = script.first_gradients.get(model)
    has_hosts = getattr(resolve(None, {}), "host_size", None) not in (None, 1)
    if first is None or not first.has_backward or has_closure or has_hosts:
        script.in_first_step[optimizer] = model
    elif not _start(optimizer, model, has_stepped=False).rounds.averages_gradients:
        first.restore()  # torch runs the optimizer's new hooks next.


def _after_step(optimizer: Optimizer) -> None:
    if (model := script.in_first_step.pop(optimizer, None)) is not None:
        _start(optimizer, model, has_stepped=True)
    for ddp in [ddp for ddp in script.first_gradients if trains(optimizer, ddp)]:
        script.first_gradients.pop(ddp).close()
        if ddp in script.first_hooks:  # The script calls decent-opt itself.
            script.first_hooks[ddp].close()


@untraced
def _start(optimizer: Optimizer, model: DistributedDataParallel, has_stepped: bool) -> LauncherGossipState:
    sent = script.first_hooks[model].close() if model in script.first_hooks else None
    state = LauncherGossipState(optimizer, model)
    state.rounds.report_plain_step(sent, has_stepped)
    return state


def _state_of(model: DistributedDataParallel) -> LauncherGossipState | None:
    return next((state for _, state in model._comm_hooks if isinstance(state, LauncherGossipState)), None)


def has_own_gossip_hook(model: DistributedDataParallel) -> bool:
    """Return whether the script has set up local steps itself."""
    return any(hook is gossip_hook and not isinstance(state, LauncherGossipState) for hook, state in model._comm_hooks)


def check_loop(model: DistributedDataParallel, optimizer: Optimizer, lines_to_add: Callable[[], str]) -> None:
    """Validate that a model and optimizer can take local steps with hooks alone.

    Raises:
        ConfigError: If they cannot. The message says what to write instead.
    """
    if any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__):
        raise ConfigError(
            "The optimizer must not be ZeroRedundancyOptimizer with local steps, because it needs the same gradients "
            'on all ranks. Use algorithm="allreduce", or the optimizer that it wraps.'
        )
    if needs_closure(optimizer):
        raise ConfigError(
            f"The optimizer must compute the loss once per step, got {type(optimizer).__name__}. "
            f"Add to the script:{lines_to_add()}"
        )
    if model._comm_hooks and _state_of(model) is None:
        hook = model._comm_hooks[0][0]
        raise ConfigError(
            "The model must not have a communication hook with local steps, which send no gradients, got "
            f"{getattr(hook, '__name__', hook)}. Remove the call of register_comm_hook."
        )
