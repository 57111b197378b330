"""Run a plain FSDP2 loop with a method that takes local steps.

At the first training pass, `decentralize` wraps mirrors of the script's optimizers, which then take their steps.

The DTensors still claim to be replicated across hosts, so `torch.distributed.checkpoint` writes each shard from an
arbitrary replica. Weights and moments are therefore averaged before they are saved. The method's own state, such as
public copies, restarts from the average, so the checkpoint is that of a plain run.
"""

from __future__ import annotations

import time
from contextlib import closing
from functools import wraps
from types import MethodType
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt._patching import once, patch
from decent_opt.buckets.collectives import average_
from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.communication import connect
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.allreduce import uses_own_all_reduce
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters, without_layout
from decent_opt.integrations._internal.fsdp.mirror import OptimizerMirror
from decent_opt.integrations._internal.launcher.averaging import (
    average_for_saving,
    register_for_averaging,
)
from decent_opt.integrations._internal.launcher.loops import patch_local_steps
from decent_opt.integrations._internal.launcher.messages import print_rank0, tell_replaced
from decent_opt.integrations._internal.launcher.reads import follow_reads
from decent_opt.integrations._internal.launcher.skips import count_pass, follow_skips
from decent_opt.integrations._internal.launcher.stages import Loop, choose_members, holds_any
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.integrations.fsdp import decentralize
from decent_opt.monitoring.optimizer_events import Order, is_container, subscribe
from decent_opt.state.initial_sync import broadcast_differing_, differing
from decent_opt.worker.local_step import Closure, is_state_probe


class PendingLoop:
    """Waits for a model's first training pass with an optimizer. Until then it is an ordinary HSDP model."""

    def __init__(self, model: nn.Module, mesh: DeviceMesh) -> None:
        self._mesh = mesh
        self._has_told = False
        config = merge()
        if config.sync_init:  # The script has built one model, even if it never trains it and its ranks' seeds differ.
            with closing(connect(mesh.get_group(0), config.timeout)) as transport:
                broadcast_differing_(transport, _shards_on(mesh, model), bytes_of_buckets(config))

    def before_training_pass(self, model: nn.Module) -> None:
        """Start local steps if the model has an optimizer. Collective."""
        if not uses_own_all_reduce(model):  # The script has called decent-opt itself.
            del script.pending_loops[model]
            return
        parameters = _sharded_parameters(model)
        trained = {id(p) for p in parameters if p.requires_grad}
        if any(holds_any(one, trained) for one in script.optimizers) and (members := choose_members(parameters, [])):
            del script.pending_loops[model]
            script.sharded_loops.add(ShardedLoop(model, members, self._mesh))
        elif trained and not self._has_told:
            self._has_told = True
            print_rank0(f"{type(model).__name__} is not compressed until a torch optimizer holds its parameters.")


class ShardedLoop(Loop):
    """Local steps for the script's model, whose hooks keep this object alive. Construction is collective.

    Raises:
        ConfigError, Disagreement: On every rank, as in `decentralize`.
    """

    def __init__(self, model: nn.Module, members: list[Optimizer], mesh: DeviceMesh) -> None:
        patch_local_steps()
        _patch_sharded_loops()
        self._model = model
        self._mesh = mesh
        self._is_in_step = False  # including the script's step hooks
        self._parameters: set[int] = set()
        super().__init__(members)
        for optimizer in list(script.optimizers):
            self.replace_step(optimizer)
        with torch.enable_grad():
            count_pass(model)  # This pass has begun without the hook.

    def consensus_(self) -> None:
        super().consensus_()
        free_gathered(self._model)

    def check_step(self, optimizer: Optimizer) -> None:
        """Raise `ConfigError` for a step that would update the model without rounds, so that its replicas diverge."""
        if not self._is_in_step and self._is_update(optimizer):
            raise ConfigError(
                "The script must call optimizer.step() with local steps under FSDP2, got a reference to that method "
                "from before the first forward pass, or an optimizer that was created without the model's parameters."
            )

    def replace_step(self, optimizer: Optimizer) -> None:
        """Take the steps of an optimizer if it has parameters of the model, even if it is for a later stage."""
        self._parameters = set(map(id, _sharded_parameters(self._model)))  # A load with `assign` replaces them.
        if not holds_any(optimizer, self._parameters):
            return
        plain_step = optimizer.step

        @wraps(getattr(plain_step, "__func__", plain_step))  # This keeps the mark that a scheduler has set.
        def step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            if not self._is_update(optimizer):
                return plain_step(*args, **kwargs)
            return self._step_with_hooks(optimizer, *args, **kwargs)

        vars(optimizer)["step"] = MethodType(step, optimizer)

    def _is_update(self, optimizer: Optimizer) -> bool:
        """Return whether the step that an optimizer begins trains the model by itself."""
        is_of_model = optimizer in self.members or holds_any(optimizer, self._parameters)
        return is_of_model and not (is_container(optimizer) or is_state_probe(optimizer, None))

    def _attach(self) -> None:
        model = self._model
        mesh = self._mesh
        self._mirrors = {member: OptimizerMirror(member) for member in self.members}
        bases = [mirror.local for mirror in self._mirrors.values()]
        config = without_layout(merge(), mesh)
        with torch.no_grad():
            if len(bases) == 1:
                wrappers = [decentralize(model, bases[0], config=config)]
            else:
                wrappers = decentralize(model, bases, config=config)
        self._wrappers = dict(zip(self.members, wrappers, strict=True))
        self.rounds = wrappers[-1].local_worker
        vars(wrappers[-1])["counts_steps"] = False  # The script may step the members in any order.
        self._handles = []
        for member, mirror in self._mirrors.items():
            mirror.update_original()
            # With this flag a GradScaler calls `step` on every rank, even after an overflow, so that all reject it.
            vars(member)["_step_supports_amp_scaling"] = True
            self._handles.append(member.register_state_dict_pre_hook(self._before_save))
            self._handles.append(member.register_load_state_dict_post_hook(self._after_load))
        script.inspected_optimizers.update(self.members)
        script.replica_transports[mesh] = self.rounds.transport
        register_for_averaging(self)
        follow_reads(model, self, is_sharded=True)
        follow_skips(model, self._skip_step)
        what = f"{type(model).__name__} with FSDP2 in {mesh.size(0)} shard groups"
        tell_replaced(what, mesh.size(), [], merge(), self.rounds.config)

    def _detach(self) -> None:
        for handle in self._handles:
            handle.remove()

    @untraced
    def _step_with_hooks(self, optimizer: Optimizer, closure: Closure | None = None) -> Any:
        if optimizer not in self.members:
            self.begin_stage(optimizer, _sharded_parameters(self._model))
        vars(optimizer)["_opt_called"] = True  # Otherwise a scheduler warns about the order of the calls.
        self._is_in_step = True
        try:
            return Optimizer.profile_hook_step(self._step)(optimizer, closure=closure)
        finally:
            self._is_in_step = False

    def _step(self, optimizer: Optimizer, closure: Closure | None = None) -> Any:
        self._begin_update(optimizer)
        self._adopt_changes()
        vars(self._wrappers[optimizer])["found_inf"] = getattr(optimizer, "found_inf", None)
        loss = self._wrappers[optimizer].step(closure)
        self._end_update(optimizer)
        self._mirrors[optimizer].update_original()
        return loss

    def _step_without_gradients(self, member: Optimizer) -> None:
        self._step(member)

    def _count_step(self) -> None:
        self.rounds.after_step()
        if not self._is_in_step:  # The script may have evaluated since the update.
            free_gathered(self._model)

    def _adopt_changes(self) -> None:
        for member, mirror in self._mirrors.items():
            for group in mirror.added_groups():
                self._wrappers[member].add_param_group(group)
            mirror.update_local()

    @torch.no_grad()
    def _before_save(self, _: Optimizer) -> None:
        if not average_for_saving():
            return
        self._adopt_changes()
        moments = self.rounds.replica.shared_entries(self.rounds.transport, momenta=True)
        names = differing(self.rounds.transport, moments)
        began = time.perf_counter()
        if sent := average_(self.rounds.transport, [moments[name] for name in names], self.rounds.bucket_bytes).sent:
            self.rounds.algorithm.monitor.report.add_average(sent, time.perf_counter() - began)

    def _after_load(self, _: Optimizer) -> None:
        """Restart the method, whose public copies and pending corrections belong to the previous weights."""
        self._adopt_changes()
        states = [wrapper.plain_state_dict() for wrapper in self._wrappers.values()]
        for member, state in zip(self.members, states, strict=True):
            self._wrappers[member].load_state_dict(state)
            self._mirrors[member].update_original()
        # Replicas usually load the same weights, and so need no exact average. The second round verifies that.
        self.rounds.algorithm.on_load(fresh=True)
        register_for_averaging(self)


@once
def _patch_sharded_loops() -> None:
    """Check the steps of all optimizers, and average in the `state_dict` of any module that holds replicated shards.

    That may be a part of the trained model, a wrapper around it, or a moving average that never runs a forward pass.
    """
    state_dict = nn.Module.state_dict

    @wraps(state_dict)
    def average_at_state_dict(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("destination") is None:  # torch passes one to submodules.
            _average_module(self)
        with own_is_wanted():  # The call is no further read.
            return state_dict(self, *args, **kwargs)

    patch("torch.nn.Module", state_dict=average_at_state_dict)
    subscribe("before_step", Order.METHOD, _check_step)
    subscribe("create", Order.METHOD, _replace_step)


def _replace_step(optimizer: Optimizer) -> None:
    for loop in script.sharded_loops:
        loop.replace_step(optimizer)


@untraced
def _check_step(optimizer: Optimizer, *_: object) -> None:
    for loop in script.sharded_loops:
        loop.check_step(optimizer)


@torch.no_grad()
def _average_module(module: nn.Module) -> None:
    for mesh, transport in script.replica_transports.items():
        if (shards := _shards_on(mesh, module)) and average_for_saving():
            # Weights that the script has derived from its replica, such as a moving average, still differ.
            names = differing(transport, shards)
            average_(transport, [shards[name] for name in names], bytes_of_buckets(merge()))


def _shards_on(mesh: DeviceMesh, module: nn.Module) -> dict[str, torch.Tensor]:
    """Reshard a module, and return by name the local shards of its parameters that are replicated over this mesh."""
    free_gathered(module)
    return {
        name: p._local_tensor
        for name, p in module.named_parameters()
        if isinstance(p, DTensor) and p.device_mesh == mesh and p.placements[0].is_replicate() and not p.is_meta
    }


def _sharded_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the DTensors that optimizers hold. After an evaluation, `parameters()` may yield gathered tensors."""
    return [parameter.sharded_param for parameter in fsdp_parameters(fsdp_groups(model))]
