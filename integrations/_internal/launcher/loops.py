"""Run a plain DistributedDataParallel loop with a method that takes local steps, through hooks on its optimizers.

A loop belongs to modules and their optimizers, not to a DDP wrapper: a script may wrap its model again, or train
several wrapped models with one optimizer. `ddp_passes.py` starts it, or else an optimizer's first step. The quantized
all-reduce needs none of this; see `ddp_scripts.py`.
"""

from __future__ import annotations

import functools
import gc
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._patching import once, patch_everywhere
from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.config import DecentConfig, resolve
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.ddp.script_hooks import Hook, hook_of
from decent_opt.integrations._internal.launcher.averaging import patch_averaging_points, register_for_averaging
from decent_opt.integrations._internal.launcher.bypasses import OwnAllReduce
from decent_opt.integrations._internal.launcher.messages import tell_replaced, workers
from decent_opt.integrations._internal.launcher.reads import follow_reads, patch_reads
from decent_opt.integrations._internal.launcher.scalars import patch_scalars, with_shared_norm
from decent_opt.integrations._internal.launcher.shared_updates import check_same_parameters
from decent_opt.integrations._internal.launcher.skips import follow_skips, patch_skips
from decent_opt.integrations._internal.launcher.stages import Loop, choose_members
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.integrations.ddp import GossipState
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.optimizer_events import Order, is_container, subscribe
from decent_opt.monitoring.optimizer_steps import trains
from decent_opt.optim.multi import CombinedOptimizer
from decent_opt.state.initial_sync import parameters_of
from decent_opt.state.optimizer_state import remove_own_entries
from decent_opt.state.param_groups import STEP
from decent_opt.state.sharding import needs_closure
from decent_opt.worker.base import wait_as_long_as
from decent_opt.worker.exact_gradients import average_gradients_
from decent_opt.worker.local_step import is_state_probe
from decent_opt.worker.scaled_steps import clip_for_mean

_LOOP = "_decent_opt_loop"  # the attribute of a wrapper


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
    subscribe("create", Order.METHOD, lambda optimizer: script.optimizers.setdefault(optimizer, None))


class DDPLoop(Loop, GossipState):
    """Local steps for the modules of some DDP wrappers. Those and its optimizers keep it alive. Collective.

    Attributes:
        module: The module, or a list of all of them.
        steps: The number of steps in all stages.
    """

    def __init__(self, members: list[Optimizer]) -> None:
        self._config = resolve(None, {})
        self._broadcast_buffers: WeakKeyDictionary[DistributedDataParallel, bool] = WeakKeyDictionary()
        self.steps = 0
        Loop.__init__(self, members)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # A copy of a wrapper has no loop.

    def adopt(self, model: DistributedDataParallel) -> None:
        """Take over a wrapper whose parameters all belong to `module`."""
        vars(model)[_LOOP] = self
        self._broadcast_buffers.setdefault(model, model.broadcast_buffers)
        model.broadcast_buffers = False
        for _ in range(script.plain_passes.pop(model, 0)):
            self.report_all_reduce(model)
        follow_skips(model, self._skip_step)

    def average_first_gradients(self, model: DistributedDataParallel) -> None:
        """Average the gradients of a pass that has begun before this loop, as those of later passes. Collective."""
        if self.rounds.averages_gradients:
            is_stepped = self.rounds.replica.is_stepped
            named: dict[str, Tensor] = {name: p for name, p in model.named_parameters() if is_stepped(p)}
            for transport in self.rounds.transports:
                average_gradients_(transport, named, self.rounds.bucket_bytes, torch.zeros(()))
        elif self.rounds.hosts.is_active and (gradients := self.rounds.hosts.gradients) is not None:
            gradients.average_last_pass()

    def report_all_reduce(self, model: DistributedDataParallel) -> None:
        """Report that a wrapper's gradients were averaged exactly over all ranks."""
        nbytes = sum(p.nbytes for p in model.parameters() if p.requires_grad)
        sent = ring_all_reduce_bytes(nbytes, self.rounds.transport.size)
        self.monitor.emit(RoundRecord("gradient", self.rounds.group[STEP] + 1, -1, {-1: sent}, {-1: sent}, sent))

    def join(self) -> AbstractContextManager[None]:
        """Return a context for uneven inputs, like `Decentralized.join`."""
        if self.rounds.averages_gradients:
            raise ConfigError(f"warmup_steps must be over before join(), got {self.rounds.config.warmup_steps}.")
        return self.rounds.join_with(self._skip_step)

    def _attach(self) -> None:
        models = models_of(self.members)
        if obstacle := next(filter(None, (find_obstacle(model, self.members) for model in models)), None):
            raise ConfigError(obstacle)
        modules = list(dict.fromkeys(model.module for model in models))
        self.module = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        check_same_parameters(self.module, self.members)
        optimizer = self.members[0] if len(self.members) == 1 else CombinedOptimizer(self.members)
        config = self._config if isinstance(self._config, DecentConfig) else None  # `--config` must not override it.
        # After a backward pass with `retain_graph`, autograd would reject the buffers that rank 0 broadcasts.
        buffers = tuple(buffer for buffer in self.module.buffers() if not buffer.is_inference())
        with torch.autograd._unsafe_preserve_version_counter(buffers):
            self._connect(optimizer, self.module, resolve(config, {}, "cpd"))
        wait_as_long_as(dist.group.WORLD, self.rounds)
        self.rounds.hosts.suggest(self.rounds.config)
        self._own_all_reduce = OwnAllReduce(self.rounds)
        script.ddp_loops[self] = None
        script.inspected_optimizers.update(self.members)
        register_for_averaging(self)
        follow_reads(self.module, self)
        for model in models:
            self.adopt(model)
        what = f"{' and '.join(type(module).__name__ for module in modules)} with {self.rounds.replica.kind}"
        tell_replaced(what, workers(), [], merge(), self.rounds.config, self.monitor)

    def _detach(self) -> None:
        del script.ddp_loops[self]
        for model, value in self._broadcast_buffers.items():  # The script may continue with a method of its own.
            model.broadcast_buffers = value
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
        return super()._before_step(optimizer, args, kwargs)

    def _end_update(self, member: Optimizer) -> None:
        self._own_all_reduce.after_update(member)
        super()._end_update(member)

    def _step_without_gradients(self, member: Optimizer) -> None:
        if self.rounds.hosts.is_active:  # The rank must apply the gradients of its host's other ranks.
            member.step()
            return
        self._before_step(member, (member,), {})
        self._after_step(member, (member,), {})

    def _count_step(self) -> None:
        self._own_all_reduce.check()
        self.steps += 1
        self.rounds.after_step()


@untraced
def start_loop(model: DistributedDataParallel, optimizer: Optimizer | None = None) -> DDPLoop:
    """Return a loop that covers a wrapper and an optimizer, which may be the present one of its module. Collective."""
    if optimizer is not None and (script.ddp_loops or len(script.ddp_models) > 1):
        gc.collect()  # What the script has dropped must be gone on all ranks.
    preferred = [] if optimizer is None else [optimizer]
    parameters = [*model.parameters(), *(p for one in models_of(preferred) for p in one.parameters())]
    loops = loops_of(parameters)
    if not loops:
        members = choose_members(parameters, preferred)
        return DDPLoop(choose_members((p for one in models_of(members) for p in one.parameters()), members))
    loop = loops[0]
    for other in loops[1:]:
        other.end()
    if optimizer is not None and optimizer not in loop.members:
        loop.begin_stage(optimizer, parameters)
    elif loops[1:] or not set(loop.module.parameters()).issuperset(parameters):
        loop.restart([*parameters, *loop.module.parameters()], loop.members)
    else:
        loop.adopt(model)
    return loop


def before_first_step(optimizer: Optimizer, model: DistributedDataParallel) -> None:
    """Start local steps for an optimizer that no backward pass has started them for. Collective."""
    if obstacle := find_obstacle(model, [optimizer]):
        raise ConfigError(obstacle)
    if is_container(optimizer):  # Its members step next.
        return
    if is_state_probe(optimizer, None):  # One rank may take this step alone.
        script.inspected_optimizers.discard(optimizer)
    else:
        start_loop(model, optimizer)  # torch runs the optimizer's new hooks next.


def loop_of(model: DistributedDataParallel) -> DDPLoop | None:
    """Return the running loop that has adopted a wrapper, or None."""
    loop: DDPLoop | None = vars(model).get(_LOOP)
    return loop if loop is not None and loop in script.ddp_loops else None


def loops_of(parameters: Iterable[Tensor]) -> list[DDPLoop]:
    """Return the loops whose modules or optimizers have any of these parameters, oldest first."""
    wanted = set(parameters)
    return [
        loop
        for loop in script.ddp_loops
        if not wanted.isdisjoint([*loop.module.parameters(), *parameters_of(*loop.members)])
    ]


def models_of(optimizers: Sequence[Optimizer]) -> list[DistributedDataParallel]:
    """Return the wrappers that these optimizers train, in an order that is the same on all ranks."""
    return [model for model in script.ddp_models if any(trains(one, model) for one in optimizers)]


def find_obstacle(model: DistributedDataParallel, optimizers: Sequence[Optimizer]) -> str | None:
    """Return why a wrapper and its optimizers cannot take local steps with hooks alone, or None."""
    for optimizer in optimizers:
        if needs_closure(optimizer):
            return (
                f"The optimizer must compute the loss once per step, got {type(optimizer).__name__}. Add to the script:"
                "\n    from decent_opt import decentralize\n    optimizer = decentralize(model, optimizer)"
            )
    if (hook := hook_of(model)) is not None:
        return hook_obstacle(hook)
    if model.process_group.size() != workers():
        return (
            f"DistributedDataParallel must include all {workers()} ranks with local steps, got a process group of "
            f'{model.process_group.size()}. Use algorithm="allreduce".'
        )
    if getattr(model, "_use_python_reducer", False) or model._delay_all_reduce_params:
        return (
            "DistributedDataParallel must reduce all gradients in its buckets with local steps, got "
            'delay_all_reduce_named_params or the Python reducer, which need algorithm="allreduce".'
        )
    if model._join_config.enable and not model._join_config.throw_on_early_termination:
        return 'The optimizer must be created before join() with local steps. Move it, or use algorithm="allreduce".'
    return None


def hook_obstacle(hook: Hook) -> str:
    """Return why a script's communication hook cannot run."""
    return (
        f"The model must not have a communication hook with local steps, which send no gradients, got {hook.name}. "
        'Remove the call of register_comm_hook, or use algorithm="allreduce".'
    )


def _clip_for_mean(clip: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap `clip_grad_norm_` so that `max_norm` applies to the mean gradient of all workers, as under DDP."""

    @functools.wraps(clip)
    def clip_grad_norm_(*args: Any, **kwargs: Any) -> Tensor:
        steps = [loop.rounds.scaled_steps for loop in (*script.ddp_loops, *script.sharded_loops)]
        return clip_for_mean(clip, steps, *args, **kwargs)

    return clip_grad_norm_
