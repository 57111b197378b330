"""`decent_opt.decentralize`, which selects the integration that fits the model.

Frameworks are recognized through `sys.modules`: one that the program has not imported cannot be in use, and importing
it here would make `import decent_opt` slow or fail.

With local steps, each integration chooses the tensors to exchange, and disables the framework's own synchronization:

    DDP, Trainer, Accelerate   the parameters, under the equivalent of a permanent `no_sync`
    FSDP2                      plain tensors that share memory with the DTensors; FSDP2 is told that it has no replicas
    DeepSpeed                  the float32 master weights or their shard; stage 0 gets an engine flag, and ZeRO reduces
                               only within a shard group
    Horovod                    the parameters; Horovod's optimizer is not used

The period counts optimizer steps, never micro-batches or hook calls. An integration that handles a `GradScaler` must
not step torch's non-fused optimizers while `found_inf` is set.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any, overload

import torch
import torch.distributed as dist
from torch import nn

from decent_opt.config import Source
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.integrations import ddp
from decent_opt.optim import Decentralized
from decent_opt.replica.muon_bits import note_if_muon


@overload
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Callable[..., Decentralized],
    *,
    config: Source = None,
    **options: Any,
) -> Decentralized: ...
@overload
def decentralize(
    model: nn.Module, optimizer: Sequence[torch.optim.Optimizer], *, config: Source = None, **options: Any
) -> list[Decentralized]: ...
def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Callable[..., Decentralized] | Sequence[torch.optim.Optimizer],
    *,
    config: Source = None,
    **options: Any,
) -> Decentralized | list[Decentralized]:
    """Replace the model's gradient all-reduce with a method for slow networks, and return the optimizer to step.

        optimizer = decentralize(model, optimizer)  # or algorithm="sparse", "blocks", "onebit", "pd", "cpd"

    Call it on every rank, after wrapping or sharding the model. The default method is the quantized
    all-reduce, which averages the gradients before `backward()` returns. A resumed run keeps its checkpoint's method.

    Args:
        model: A `DistributedDataParallel` model, a model after FSDP2's `fully_shard`, or a plain module. It may be
            compiled. A plain module communicates over torch.distributed, or over Horovod if only that is initialized.
        optimizer: A torch optimizer for the model's parameters, or a list of them, such as Muon and AdamW.
        config: An algorithm's name, a JSON or YAML file, a dict or a `DecentConfig`.
        options: Fields of `DecentConfig`, which override `config`, and the arguments of the integration: `hosts` and
            `meet` in `integrations.ddp.decentralize`, `mesh` in `integrations.fsdp.decentralize`, and `process_set` in
            `integrations.horovod.decentralize`.

    Returns:
        The optimizer to step, or a list of them in the given order.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or the ranks differ in options or model.
    """
    if options.get("mesh") is None:
        options.pop("mesh", None)  # Only the FSDP integration knows this argument.
    for one in optimizer if isinstance(optimizer, list | tuple) else [optimizer]:
        if isinstance(one, torch.optim.Optimizer):  # The integration rejects anything else.
            note_if_muon(one)
    return _integration_for(model, options)(model, optimizer, config=config, **options)


def _integration_for(model: nn.Module, options: dict[str, Any]) -> Callable[..., Decentralized | list[Decentralized]]:
    if not isinstance(model, nn.Module):
        raise ConfigError(
            f"model must be a torch.nn.Module, got {short_repr(model)}. The call is decentralize(model, optimizer)."
        )
    if _is_instance(model, "deepspeed", "DeepSpeedEngine"):
        raise ConfigError(
            "model must not be a DeepSpeed engine, which has already set up its own gradient reduction. Call "
            "decent_opt.integrations.deepspeed.initialize in place of deepspeed.initialize."
        )
    if "mesh" in options or _is_sharded(model):
        from decent_opt.integrations import fsdp

        return fsdp.decentralize
    if _runs_on_horovod():
        from decent_opt.integrations import horovod

        return horovod.decentralize
    return ddp.decentralize


def _is_sharded(model: nn.Module) -> bool:
    """Return whether FSDP shards any part of the model. The FSDP integration explains what it does not support."""
    wrappers = ("FSDPModule", "FullyShardedDataParallel")
    return any(_is_instance(part, "torch.distributed.fsdp", name) for part in model.modules() for name in wrappers)


def _is_instance(value: object, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _runs_on_horovod() -> bool:
    hvd = sys.modules.get("horovod.torch")
    return hvd is not None and hvd.is_initialized() and not dist.is_initialized()
