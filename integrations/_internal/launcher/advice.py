"""Explain why a script cannot be patched automatically, and suggest the lines to add to it."""

from __future__ import annotations

import gc
import sys
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from decent_opt.monitoring.bypass import trains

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
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    if any(type(p).__name__ == "DTensor" for p in parameters):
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
