"""Run a plain FSDP2 loop with a method that takes local steps.

At the first training pass, `decentralize` wraps a mirror of the script's optimizer, which then takes its steps.

The DTensors still claim to be replicated across hosts, so `torch.distributed.checkpoint` writes each shard from an
arbitrary replica. Weights and moments are therefore averaged before they are saved. The method's own state, such as
public copies, restarts from the average, so the checkpoint is that of a plain run.
"""

from __future__ import annotations

import gc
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
from decent_opt.checkpoint.mixture import stop_watching
from decent_opt.communication import connect
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.allreduce import uses_own_all_reduce
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters, without_layout
from decent_opt.integrations._internal.fsdp.mirror import OptimizerMirror
from decent_opt.integrations._internal.launcher.averaging import (
    average_before,
    average_for_saving,
    register_for_averaging,
)
from decent_opt.integrations._internal.launcher.loops import patch_local_steps
from decent_opt.integrations._internal.launcher.messages import print_rank0, tell_replaced
from decent_opt.integrations._internal.launcher.options import launcher_options
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.integrations.fsdp import decentralize
from decent_opt.monitoring.optimizer_events import Order, subscribe
from decent_opt.state.initial_sync import broadcast_differing_, differing
from decent_opt.worker.local_step import Closure, is_state_probe

_ONE_OPTIMIZER = (
    'An FSDP2 model must have one optimizer with local steps, got a second one. Use algorithm="sparse", or add to the '
    "script:"
    "\n    from decent_opt.integrations.fsdp import decentralize"
    "\n    first, second = decentralize(model, [first, second])"
)


class PendingLoop:
    """Waits for a model's first training pass with an optimizer. Until then it is an ordinary HSDP model."""

    def __init__(self, model: nn.Module, mesh: DeviceMesh) -> None:
        self._mesh = mesh
        self._has_told = False
        config = launcher_options()
        if config.sync_init:  # The script has built one model, even if it never trains it and its ranks' seeds differ.
            with closing(connect(mesh.get_group(0), config.timeout)) as transport:
                broadcast_differing_(transport, _shards_on(mesh, model), bytes_of_buckets(config))

    def before_training_pass(self, model: nn.Module) -> None:
        """Start local steps if the model has an optimizer. Collective."""
        if not uses_own_all_reduce(model):  # The script has called decent-opt itself.
            del script.pending_loops[model]
            return
        trained = {id(p) for p in _sharded_parameters(model) if p.requires_grad}
        if sum(_holds_any(optimizer, trained) for optimizer in script.optimizers) > 1:
            gc.collect()  # Some ranks may not have freed a discarded optimizer yet.
        optimizers = [optimizer for optimizer in script.optimizers if _holds_any(optimizer, trained)]
        if len(optimizers) > 1:
            raise ConfigError(_ONE_OPTIMIZER)
        if optimizers:
            del script.pending_loops[model]
            script.sharded_loops.add(ShardedLoop(model, optimizers[0], self._mesh))
        elif trained and not self._has_told:
            self._has_told = True
            print_rank0(f"{type(model).__name__} is not compressed until a torch optimizer holds its parameters.")


class ShardedLoop:
    """Local steps for the script's model and optimizer, whose hooks keep this object alive. Construction is collective.

    Raises:
        ConfigError, Disagreement: On every rank, as in `decentralize`.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, mesh: DeviceMesh) -> None:
        patch_local_steps()
        _patch_sharded_loops()
        self._mirror = OptimizerMirror(optimizer)
        config = without_layout(merge(), mesh)
        self._stepping = decentralize(model, self._mirror.local, choose_method=False, config=config)
        self.rounds = self._stepping.local_worker
        self._mirror.update_original()
        self._parameters = set(map(id, _sharded_parameters(model)))
        self._is_stepping = False

        self._replace_step(optimizer)
        optimizer.register_state_dict_pre_hook(self._before_save)
        optimizer.register_load_state_dict_post_hook(self._after_load)
        model.register_load_state_dict_pre_hook(lambda *_: self.rounds.wait_until_read())
        stop_watching(model)
        script.inspected_optimizers.add(optimizer)
        script.replica_transports[mesh] = self.rounds.transport
        register_for_averaging(self._stepping)
        average_before(model, self.rounds, "eval")
        what = f"{type(model).__name__} with FSDP2 in {mesh.size(0)} shard groups"
        tell_replaced(what, mesh.size(), [], merge(), self.rounds.config)

    def check_step(self, optimizer: Optimizer) -> None:
        """Raise `ConfigError` for a step that would update the model without rounds, so that its replicas diverge."""
        if self._is_stepping or not _holds_any(optimizer, self._parameters) or is_state_probe(optimizer, None):
            return
        if optimizer is not self._mirror.original:
            raise ConfigError(_ONE_OPTIMIZER)
        raise ConfigError(
            "The script must call optimizer.step() with local steps under FSDP2, got a reference to that method from "
            "before the first forward pass. Use `lambda: optimizer.step()` in its place."
        )

    def _replace_step(self, optimizer: Optimizer) -> None:
        plain_step = optimizer.step

        @wraps(getattr(plain_step, "__func__", plain_step))  # This keeps the mark that a scheduler has set.
        def step(optimizer: Optimizer, closure: Closure | None = None) -> Any:
            return plain_step() if is_state_probe(optimizer, closure) else self._step_with_hooks(optimizer, closure)

        # With this flag a GradScaler calls `step` on every rank, even after an overflow, so that all of them reject it.
        vars(optimizer).update(step=MethodType(step, optimizer), _step_supports_amp_scaling=True)

    @untraced
    def _step_with_hooks(self, optimizer: Optimizer, closure: Closure | None) -> Any:
        vars(optimizer)["_opt_called"] = True  # Otherwise a scheduler warns about the order of the calls.
        self._is_stepping = True
        try:
            return Optimizer.profile_hook_step(self._step)(optimizer, closure=closure)
        finally:
            self._is_stepping = False

    def _step(self, optimizer: Optimizer, closure: Closure | None = None) -> Any:
        self._adopt_changes()
        vars(self._stepping)["found_inf"] = getattr(optimizer, "found_inf", None)
        loss = self._stepping.step(closure)
        self._mirror.update_original()
        return loss

    def _adopt_changes(self) -> None:
        for group in self._mirror.added_groups():
            self._stepping.add_param_group(group)
        self._mirror.update_local()

    @torch.no_grad()
    def _before_save(self, _: Optimizer) -> None:
        if not average_for_saving():
            return
        self._adopt_changes()
        moments = self.rounds.replica.shared_entries(self.rounds.transport, momenta=True)
        names = differing(self.rounds.transport, moments)
        average_(self.rounds.transport, [moments[name] for name in names], self.rounds.bucket_bytes)

    def _after_load(self, _: Optimizer) -> None:
        """Restart the method, whose public copies and pending corrections belong to the previous weights."""
        self._adopt_changes()
        self._stepping.load_state_dict(self._stepping.plain_state_dict())
        self._mirror.update_original()
        register_for_averaging(self._stepping)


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
        return state_dict(self, *args, **kwargs)

    patch("torch.nn.Module", state_dict=average_at_state_dict)
    subscribe("before_step", Order.METHOD, _check_step)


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
            average_(transport, [shards[name] for name in names], bytes_of_buckets(launcher_options()))


def _shards_on(mesh: DeviceMesh, module: nn.Module) -> dict[str, torch.Tensor]:
    """Reshard a module, and return by name the local shards of its parameters that are replicated over this mesh."""
    free_gathered(module)
    return {
        name: p.to_local()
        for name, p in module.named_parameters()
        if isinstance(p, DTensor) and p.device_mesh == mesh and p.placements[0].is_replicate() and not p.is_meta
    }


def _sharded_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the DTensors that optimizers hold. After an evaluation, `parameters()` may yield gathered tensors."""
    return [parameter.sharded_param for parameter in fsdp_parameters(fsdp_groups(model))]


def _holds_any(optimizer: Optimizer, ids: set[int]) -> bool:
    return any(id(p) in ids for group in optimizer.param_groups for p in group["params"])
