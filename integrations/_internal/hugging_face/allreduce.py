"""Attach the quantized all-reduce to a model that Accelerate has prepared, and leave its optimizers untouched.

The framework keeps stepping, scaling and saving the plain optimizer. A `Decentralized` wrapper is created only for a
script that asks for it, to have `monitor`, `averaged()` and the other methods that it uses with any algorithm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any

from accelerate import Accelerator, DistributedType
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt.communication import agreement, connect, time_limit
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.method import ResolvedMethod, SavedMethod
from decent_opt.errors import Unsupported
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import Attachment, ModuleAdapter, attach
from decent_opt.integrations._internal.ddp.script_hooks import attach_to_ddp, check_reducer
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.integrations._internal.fsdp1.adapter import FSDP1Adapter
from decent_opt.integrations._internal.hugging_face.layout import (
    REPLICATE,
    SHARD,
    has_own_parallelism,
    is_fsdp1,
    keeps_sharding,
)
from decent_opt.monitoring.engine_info import DDP
from decent_opt.monitoring.process import is_decentralized, process
from decent_opt.replica.fingerprint import PIPELINE_HINT
from decent_opt.replica.initial_sync import (
    check_steps_alone,
    parameters_of,
    replica_fingerprint,
    take_values_of_rank_0,
)

if TYPE_CHECKING:
    from decent_opt.optim import Decentralized


_ATTRIBUTE = "_decent_model"  # of the plain optimizer. Copies and pickles of an optimizer drop it.


class AttachedModel:
    """What the Trainer and Accelerate keep for a model whose gradients are averaged.

    Attributes:
        config: The options in force.
        requested: The user's options, whereas `config` may be a checkpoint's.
        before_resume: Called when a wrapper is about to load a state. It may replace the all-reduce with local steps.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Any],
        config: DecentConfig,
        attachment: Attachment,
    ) -> None:
        self.config = config
        self.requested = config
        self.before_resume: Callable[[SavedMethod], None] = lambda _: None
        self.state = attachment.state
        self._model = model
        self._optimizers = optimizers
        self._attachment = attachment
        self._steps = 0
        self._wrappers: list[Any] = list(filter(is_decentralized, optimizers))
        if not self._wrappers:  # The user's own wrapper counts its steps.
            for optimizer in optimizers:
                setattr(optimizer, _ATTRIBUTE, self)
                process.served_optimizers.add(optimizer)
            self._counting = optimizers[-1].register_step_post_hook(self._count_step)

    def configure(self, method: ResolvedMethod) -> None:
        """Continue with the method of a checkpoint."""
        self.config = method.config
        self._attachment.resume_with(method)

    def resume_at(self, steps: int) -> None:
        """Continue counting steps, also in the records, from this number. All ranks must load the same state."""
        if (comparison := self._attachment.replica_comparison) is not None:
            comparison.note_resume(self._optimizers)
        self._attachment.resume_at(steps)
        self._set_steps(steps)

    def shared_step(self) -> int:
        """Return the steps since attaching. All ranks have the same number, even if some have skipped a step."""
        return self._attachment.steps.number

    def wrapper_of(self, optimizer: Optimizer) -> Decentralized:
        """Return an optimizer's wrapper. This does not communicate, so one rank may ask alone."""
        from decent_opt.optim.integration import AttachedIntegration
        from decent_opt.optim.multi import together

        if not self._wrappers:
            ddp = self._model if isinstance(self._model, DistributedDataParallel) else None
            model = self._model if ddp is None else ddp.module
            integration = AttachedIntegration(model, self._attachment, ddp)
            self._wrappers = together(self._optimizers, integration=integration, config=self.config)
            self._set_steps(self._steps)
            for one in self._wrappers:
                vars(one)["resume_method"] = partial(self._resume_method, one)
        wrapper: Decentralized = self._wrappers[self._optimizers.index(optimizer)]
        return wrapper

    def give_way(self, optimizer: Optimizer, successor: Decentralized) -> Decentralized:
        """Return the wrapper that takes an optimizer's local steps. If the script holds one, that becomes it."""
        self._counting.remove()
        if not self._wrappers:
            return successor
        wrapper: Decentralized = self._wrappers[self._optimizers.index(optimizer)]
        wrapper.__class__ = type(successor)
        wrapper.__dict__ = vars(successor)
        return wrapper

    def _resume_method(self, wrapper: Decentralized, saved: SavedMethod) -> None:
        self.before_resume(saved)
        type(wrapper).resume_method(wrapper, saved)

    def _count_step(self, *_: object) -> None:
        self._set_steps((self._wrappers[-1].decent_step if self._wrappers else self._steps) + 1)

    def _set_steps(self, steps: int) -> None:
        self._steps = steps
        if self._wrappers:
            self._wrappers[-1].rounds.steps = steps


def attach_allreduce(
    accelerator: Accelerator, model: nn.Module, optimizers: Sequence[Optimizer], config: DecentConfig
) -> AttachedModel:
    """Average the gradients of a prepared DDP or FSDP model with the quantized all-reduce. This is a collective call.

    Args:
        optimizers: The optimizers that train the model, without Accelerate's wrappers.

    Raises:
        ConfigError, Disagreement: If the model is not wrapped, and as in `ddp.decentralize` and `fsdp.decentralize`.
    """
    inner: Any = getattr(model, "_orig_mod", model)
    is_ddp = isinstance(inner, DistributedDataParallel)
    if is_ddp:
        check_reducer(inner)
    for optimizer in optimizers:
        check_steps_alone(optimizer)
    if is_fsdp1(accelerator):
        attachment = attach(FSDP1Adapter(model), config)
    elif keeps_sharding(accelerator) and has_own_parallelism(accelerator, model) and not is_ddp:
        attachment = _attach_to_own_mesh(inner, config)
    elif accelerator.distributed_type == DistributedType.FSDP:
        attachment = _attach_to_fsdp2(accelerator, inner, optimizers, config)
    elif accelerator.num_processes > 1 and not is_ddp:
        raise Unsupported(
            f'model must be wrapped in DistributedDataParallel with algorithm="{config.algorithm}", got '
            f"{type(model).__name__}. Let Accelerate or the Trainer wrap it, and check that it has trainable "
            "parameters. An evaluate() before train() can leave it unwrapped; use eval_on_start=True instead."
        )
    elif any(map(is_decentralized, optimizers)):
        from decent_opt.integrations import ddp

        wrapper: Any = ddp.decentralize(model, optimizers[0] if len(optimizers) == 1 else optimizers)
        config = wrapper.rounds.config
        attachment = wrapper.rounds.attachment
    elif is_ddp:
        attachment = _attach_to_ddp(inner, optimizers, config)
    else:  # a single process
        adapter = ModuleAdapter(1, accelerator.device, DDP)
        attachment = attach(adapter, config, connect=lambda *_: QuantizedAllReduce.from_config(config))
    return AttachedModel(inner, optimizers, config, attachment)


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Remove Accelerate's wrappers. The Trainer may add another one each time that `train()` is called."""
    while isinstance(optimizer, AcceleratedOptimizer):
        optimizer = optimizer.optimizer
    return optimizer


def takes_local_steps(optimizers: Iterable[Optimizer]) -> bool:
    """Return whether any of these prepared optimizers takes local steps."""
    inner: list[Any] = list(map(unwrap_optimizer, optimizers))
    return any(is_decentralized(optimizer) and optimizer.rounds.config.has_rounds for optimizer in inner)


def attached_model_of(optimizer: Optimizer) -> AttachedModel | None:
    """Return the result of `attach_allreduce` for a plain optimizer that was passed to it, or None for any other."""
    return vars(optimizer).get(_ATTRIBUTE)


def wrapper_of(optimizer: Optimizer) -> Decentralized | None:
    """Return the wrapper of a plain optimizer that was passed to `attach_allreduce`, or None for any other."""
    attached = attached_model_of(optimizer)
    return None if attached is None else attached.wrapper_of(optimizer)


def _attach_to_ddp(ddp: DistributedDataParallel, optimizers: Sequence[Optimizer], config: DecentConfig) -> Attachment:
    attachment = attach_to_ddp(ddp, config)
    allreduce = attachment.allreduce
    ranks = connect(ddp.process_group, config.timeout or time_limit(ddp.process_group), cpu_only=True)
    with closing(ranks), agreement(ranks, PIPELINE_HINT) as fingerprint:
        fingerprint.update(replica_fingerprint(optimizers, config, ddp.module, fresh=True))
    if config.sync_init and allreduce.size > 1:
        replicas = list(filter(None, [allreduce.transport, allreduce.intra_node]))
        take_values_of_rank_0(replicas, parameters_of(*optimizers), ddp.module, bytes_of_buckets(config))
    return attachment


# Both import on demand, because other runs must not depend on the private classes of FSDP2.


def _attach_to_fsdp2(
    accelerator: Accelerator, model: nn.Module, optimizers: Sequence[Optimizer], config: DecentConfig
) -> Attachment:
    from decent_opt.integrations._internal.fsdp.allreduce import attach_to_all_ranks, check_for_allreduce
    from decent_opt.integrations._internal.fsdp.full_model import free_gathered

    free_gathered(model)
    with raise_on_all_ranks():
        check_for_allreduce(model, optimizers, config.algorithm)
    is_one_replica = keeps_sharding(accelerator) or accelerator.num_processes == 1
    mesh = None if is_one_replica else accelerator.torch_device_mesh[(REPLICATE, SHARD)]
    return attach_to_all_ranks(model, mesh, config, {})


def _attach_to_own_mesh(model: nn.Module, config: DecentConfig) -> Attachment:
    """Compress FSDP2's collectives, if there are any, beside those of other kinds of parallelism."""
    from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded
    from decent_opt.integrations._internal.fsdp.full_model import free_gathered

    free_gathered(model)
    return compress_as_sharded(model, config)
