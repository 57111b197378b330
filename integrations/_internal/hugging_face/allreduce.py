"""Attach the quantized all-reduce to a model that Accelerate has prepared, and leave its optimizers untouched.

The framework keeps stepping, scaling and saving the plain optimizer. Its `Decentralized` wrapper is kept beside it and
is never stepped. It only gives scripts `monitor`, `averaged()` and the other methods that they use with any algorithm.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from accelerate import Accelerator, DistributedType
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt.config import DecentConfig
from decent_opt.errors import Unsupported
from decent_opt.integrations import ddp
from decent_opt.integrations._internal.attachment import attach
from decent_opt.integrations._internal.ddp.script_hooks import check_reducer
from decent_opt.integrations._internal.fsdp1.adapter import FSDP1Adapter
from decent_opt.integrations._internal.hugging_face.layout import (
    REPLICATE,
    SHARD,
    has_own_parallelism,
    is_fsdp1,
    keeps_sharding,
)
from decent_opt.optim import Decentralized
from decent_opt.optim.multi import together
from decent_opt.worker.allreduce import AllReduceWorker

_WRAPPER = "_decent_wrapper"  # An attribute of the plain optimizer. Copies and pickles of an optimizer drop it.


def attach_allreduce(
    accelerator: Accelerator, model: nn.Module, optimizers: Sequence[Optimizer], config: DecentConfig
) -> AllReduceWorker:
    """Average the gradients of a prepared DDP or FSDP model with the quantized all-reduce. This is a collective call.

    Args:
        optimizers: The optimizers that train the model, without Accelerate's wrappers.

    Returns:
        The worker that the optimizers' wrappers share.

    Raises:
        ConfigError, Disagreement: If the model is not wrapped, and as in `ddp.decentralize` and `fsdp.decentralize`.
    """
    inner: Any = getattr(model, "_orig_mod", model)
    is_ddp = isinstance(inner, DistributedDataParallel)
    if is_ddp:
        check_reducer(inner)
    if is_fsdp1(accelerator):
        allreduce = attach(FSDP1Adapter(model), config).allreduce
        wrappers = together(optimizers, model=model, allreduce=allreduce, config=config)
    elif keeps_sharding(accelerator) and has_own_parallelism(accelerator, model) and not is_ddp:
        wrappers = _attach_to_own_mesh(inner, optimizers, config)
    elif accelerator.distributed_type == DistributedType.FSDP:
        from decent_opt.integrations import fsdp  # Other runs must not depend on the private classes of FSDP2.

        mesh = None if keeps_sharding(accelerator) else accelerator.torch_device_mesh[(REPLICATE, SHARD)]
        wrappers = fsdp.decentralize(model, optimizers, mesh=mesh, config=config)
    elif accelerator.num_processes > 1 and not is_ddp:
        raise Unsupported(
            f'model must be wrapped in DistributedDataParallel with algorithm="{config.algorithm}", got '
            f"{type(model).__name__}. Let Accelerate or the Trainer wrap it, and check that it has trainable "
            "parameters."
        )
    elif len(optimizers) == 1 and isinstance(optimizers[0], Decentralized):
        return _worker_of(ddp.decentralize(model, optimizers[0]))  # The user's own wrapper is stepped.
    else:
        wrappers = ddp.decentralize(model, optimizers, config=config)
    for optimizer, wrapper in zip(optimizers, wrappers, strict=True):
        setattr(optimizer, _WRAPPER, wrapper)
    worker = _worker_of(wrappers[-1])

    def count_step(*_: object) -> None:
        worker.steps += 1

    optimizers[-1].register_step_post_hook(count_step)
    return worker


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Remove Accelerate's wrappers. The Trainer may add another one each time that `train()` is called."""
    while isinstance(optimizer, AcceleratedOptimizer):
        optimizer = optimizer.optimizer
    return optimizer


def wrapper_of(optimizer: Optimizer) -> Decentralized | None:
    """Return the wrapper that `attach_allreduce` has made for a plain optimizer, or None."""
    wrapper: Decentralized | None = vars(optimizer).get(_WRAPPER)
    return wrapper


def _attach_to_own_mesh(model: nn.Module, optimizers: Sequence[Optimizer], config: DecentConfig) -> list[Decentralized]:
    """Compress FSDP2's collectives, if there are any, beside those of other kinds of parallelism."""
    from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded
    from decent_opt.integrations._internal.fsdp.full_model import free_gathered

    free_gathered(model)
    allreduce = compress_as_sharded(model, config).allreduce
    return together(optimizers, model=model, allreduce=allreduce, config=config)


def _worker_of(wrapper: Decentralized) -> AllReduceWorker:
    assert wrapper.allreduce_worker is not None
    return wrapper.allreduce_worker
