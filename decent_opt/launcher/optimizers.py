"""Inspect each optimizer at its first step: explain why its model has no method, if it has none."""

from __future__ import annotations

import gc
import sys
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._patching import is_in_integration
from decent_opt.config.merge import merge
from decent_opt.config.switches import check_not_elastic
from decent_opt.errors import Unsupported
from decent_opt.integrations._internal.ddp.loaded_state import check_loaded_state
from decent_opt.integrations._internal.ddp.script_hooks import Hook
from decent_opt.integrations._internal.fallback import fall_back
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.launcher.ddp_scripts import has_allreduce
from decent_opt.launcher.messages import print_rank0, workers
from decent_opt.launcher.own_loops import needs_identical_replicas
from decent_opt.monitoring.activity import is_active
from decent_opt.monitoring.optimizer_events import Order, members_of, subscribe
from decent_opt.monitoring.optimizer_steps import has_gradient, observe_optimizers, trains
from decent_opt.monitoring.process import is_decentralized, process
from decent_opt.replica.muon_bits import follow_new_muons

# By package and class name, so that no framework is imported.
_WRAPPERS = {
    ("torch", "DistributedDataParallel"): "DistributedDataParallel",
    ("torch", "FullyShardedDataParallel"): "FSDP1",
    ("torch", "FSDPModule"): "FSDP2",
    ("deepspeed", "DeepSpeedEngine"): "DeepSpeed",
    ("megatron", "FullyShardedDataParallel"): "Megatron's FSDP",
}
_DDP = "optimizer = decentralize(model, optimizer)"
_FSDP = """mesh = init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard"))
fully_shard(model, mesh=mesh["shard"])
optimizer = decentralize(model, optimizer, mesh=mesh)"""


def patch_loops() -> None:
    """Observe optimizers, to find those that are not supported, and those that have loaded local steps."""
    subscribe("before_step", Order.LAUNCHER, _before_step)
    subscribe("before_step", Order.LAUNCHER, lambda optimizer, _: check_loaded_state(optimizer, script.ddp_models))
    observe_optimizers()
    follow_new_muons()


def _before_step(optimizer: Optimizer, has_closure: bool) -> None:
    if optimizer in script.inspected_optimizers:
        return
    if is_decentralized(optimizer):
        _leave_to_script(optimizer)
        return
    model = next((model for model in script.ddp_models if trains(optimizer, model)), None)
    if model is None and not has_closure and not has_gradient(optimizer):
        return  # The step only creates the optimizer's state, and the script may still wrap its model.
    script.inspected_optimizers.add(optimizer)
    if not any(map(is_decentralized, script.inspected_optimizers)):
        check_not_elastic("an unmodified loop")
    if workers() == 1:
        return
    if merge().has_rounds and _lacks_local_steps(optimizer, model):
        raise needs_identical_replicas(merge(), "torch")
    if model is None:
        _report_unserved(optimizer)


def _lacks_local_steps(optimizer: Optimizer, model: DistributedDataParallel | None) -> bool:
    """Return whether an optimizer trains a distributed model for which the script has chosen no method itself."""
    if is_in_integration() or script.trainer_accelerators or optimizer in process.served_optimizers:
        return False
    if any(map(is_decentralized, members_of(optimizer))):  # A wrapper. Its plain members step next.
        return False
    if model is not None:
        return not (has_allreduce(model) or any(Hook(*hook).is_ours for hook in model._comm_hooks))
    # A DDP script may step copies of its weights.
    return _is_sharded(optimizer) or (bool(script.ddp_models) and not is_active())


def _is_sharded(optimizer: Optimizer) -> bool:
    return any(type(p).__name__ == "DTensor" for group in optimizer.param_groups for p in group["params"])


def _leave_to_script(optimizer: Optimizer) -> None:
    """Never inspect an optimizer that the script has decentralized, or those inside it, which step next."""
    script.inspected_optimizers.add(optimizer)
    for member in members_of(optimizer):
        if member not in script.inspected_optimizers:
            _leave_to_script(member)


def _report_unserved(optimizer: Optimizer) -> None:
    """Handle an optimizer that trains no DDP model.

    Raises:
        ConfigError: If nothing else in this process uses decent-opt, and `fall_back` does not allow that.
    """
    name = type(optimizer).__name__
    # DeepSpeed and torch's checkpoint loader step an optimizer before the integration has connected.
    if not (is_active() or is_in_integration() or script.trainer_accelerators):
        fall_back("This job", Unsupported(why_unserved(optimizer)))
    elif script.ddp_models and not any(hasattr(engine, "decent") for engine in engines()):
        print_rank0(f"left alone: {name}, whose parameters belong to no model that the ranks share")


def why_unserved(optimizer: Optimizer) -> str:
    """Explain why an optimizer trains although no method is attached to any model of this process."""
    name = type(optimizer).__name__
    wrapped = _wrapped_models()
    rule = (
        "The model must be trained by the Trainer, Accelerate, torch's DDP or FSDP, DeepSpeed, Megatron's DDP or "
        "Horovod"
    )
    # Megatron's optimizers step master weights, which belong to no model.
    if megatron := next((kind for _, kind in wrapped if kind.startswith("Megatron")), None):
        return f"{rule}, got {name} with {megatron}, which reduces gradients in buffers of its own."
    owners = [kind for model, kind in wrapped if _belongs_to(optimizer, model)]
    if hasattr(optimizer, "_allreduce_grad_async"):
        owners.append("Horovod")
    if owners:
        layout = ", or the options need a mesh of all ranks without dp_mesh_dims" if owners[0] == "FSDP2" else ""
        return (
            f"decent-opt must attach its method when {owners[0]} is set up, got {name} with {owners[0]} and no method. "
            f"Most likely the script set it up before decent-opt was active, or through an internal function{layout}."
        )
    if wrapped:
        return (
            f"{rule}, got {name} on parameters that none of them wraps. If these are copies of the {wrapped[0][1]} "
            'model\'s, such as master weights, use algorithm="allreduce". Otherwise add to the script:'
            f"{lines_to_add(optimizer)}"
        )
    return f"{rule}, got {name} on a model that none of them wraps. Add to the script:{lines_to_add(optimizer)}"


def lines_to_add(optimizer: Optimizer) -> str:
    """Return the code to add for an optimizer that cannot be patched, based on the framework in use."""
    if _is_sharded(optimizer):
        framework = "fsdp"
        lines = _FSDP
    elif engines():
        framework = "deepspeed"
        lines = "engine, optimizer, _, _ = initialize(model=model, config=config)"
        return _indented(f"from decent_opt.integrations.{framework} import initialize", lines)
    elif (horovod := sys.modules.get("horovod.torch")) is not None and horovod.is_initialized():
        framework = "horovod"
        lines = _DDP
    elif not dist.is_initialized():
        framework = "ddp"
        lines = f"torch.distributed.init_process_group()\n{_DDP}"
    else:
        framework = "ddp"
        lines = _DDP
    return _indented(f"from decent_opt.integrations.{framework} import decentralize", lines)


def engines() -> list[Any]:
    """Return the DeepSpeed engines in this process."""
    if "deepspeed" not in sys.modules:
        return []
    return [item for item in gc.get_objects() if type(item).__name__ == "DeepSpeedEngine"]


def _wrapped_models() -> list[tuple[nn.Module, str]]:
    """Return the models of this process that an engine wraps, with its name, whether or not a patch has seen them."""
    gc.collect()
    modules = (item for item in gc.get_objects() if issubclass(type(item), nn.Module))
    return [
        (module, kind)
        for module in modules
        for base in type(module).__mro__
        if (kind := _WRAPPERS.get((base.__module__.partition(".")[0], base.__name__)))
    ]


def _belongs_to(optimizer: Optimizer, model: nn.Module) -> bool:
    # DeepSpeed replaces its optimizer's parameters with master weights.
    return vars(model).get("basic_optimizer") is optimizer or trains(optimizer, model)


def _indented(*lines: str) -> str:
    return "".join(f"\n    {line}" for text in lines for line in text.splitlines())
