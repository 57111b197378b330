"""Suggest the lines to add to a script that cannot be patched automatically."""

from __future__ import annotations

import gc
import sys
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

_DDP = "optimizer = decentralize(model, optimizer)"
_FSDP = """mesh = init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard"))
fully_shard(model, mesh=mesh["shard"])
optimizer = decentralize(model, optimizer, mesh=mesh)"""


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


def _indented(*lines: str) -> str:
    return "".join(f"\n    {line}" for text in lines for line in text.splitlines())
