"""Reject Accelerator and Trainer settings that are incompatible with decentralized training.

Each error names an alternative. See integrations/README.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from accelerate import Accelerator, DistributedType
from accelerate.utils import DDPCommunicationHookType
from torch.utils.data import IterableDataset

from decent_opt._private_api import ACCELERATE, PROCESS_GROUPS
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.integrations._internal.hugging_face.layout import keeps_sharding

if TYPE_CHECKING:
    from transformers import Trainer

_STEPS_IN_BACKWARD = "steps inside backward(), before the gradients are exchanged"
_USE_DEFAULT = "use the default method without shard_group_size"


def check_accelerator(accelerator: Accelerator) -> None:
    """Validate the settings of an Accelerator.

    Raises:
        ConfigError: If a setting is not supported. The message names an alternative.
    """
    check_backend(accelerator)
    parallel = accelerator.parallelism_config
    if parallel is not None:
        check_parallelism(parallel.non_data_parallel_size > 1, keeps_sharding(accelerator))


def check_parallelism(has_model_parallelism: bool, keeps_layout: bool) -> None:
    """Raise `ConfigError` if tensors or sequences are split although decent-opt forms the replicas."""
    if has_model_parallelism and not keeps_layout:
        raise ConfigError(
            "parallelism_config must use only data parallelism when decent-opt forms the replicas, got tensor, context "
            f"or sequence parallelism. Remove tp_size, cp_size and sp_size, or {_USE_DEFAULT}."
        )


def check_backend(accelerator: Accelerator) -> None:
    """Raise `Unsupported` if no method can exchange this Accelerator's gradients, whatever the model's layout."""
    ACCELERATE.check(accelerator)
    if accelerator.num_processes > 1:
        PROCESS_GROUPS.check()
    if dist.is_initialized() and dist.get_world_size() != accelerator.num_processes:
        raise Unsupported(
            f"num_processes must be the number of launched processes, {dist.get_world_size()}, got "
            f"{accelerator.num_processes}, because Accelerate found no GPU. Set ACCELERATE_USE_CPU=true, or pass "
            "--use_cpu to a Trainer."
        )
    check_distributed_type(accelerator.distributed_type)
    if accelerator.mixed_precision == "fp8" and accelerator.fp8_backend == "MSAMP":  # Newer versions lack it.
        raise Unsupported(
            'The fp8 backend must be "TE" or "AO", got "MSAMP", which keeps gradients in a tensor type of its own.'
        )


def check_distributed_type(kind: DistributedType) -> None:
    """Raise `Unsupported` for an engine of Accelerate whose gradients no method can exchange."""
    if kind in (DistributedType.MEGATRON_LM, DistributedType.XLA):
        raise Unsupported(
            f"distributed_type must be DDP, FSDP or DeepSpeed, got {kind.value}. Use DDP with one process per GPU."
        )


def check_accelerator_for_local_steps(accelerator: Accelerator) -> None:
    """Raise `ConfigError` for a setting of an Accelerator that only the quantized all-reduce supports."""
    hook = getattr(accelerator.ddp_handler, "comm_hook", DDPCommunicationHookType.NO)
    if hook != DDPCommunicationHookType.NO:
        raise ConfigError(
            f"comm_hook must not be set with local steps, which send no gradients, got {hook.value!r}. Remove it, or "
            'use algorithm="allreduce".'
        )
    check_precision_for_local_steps(accelerator.mixed_precision, accelerator.is_fsdp2)


def check_precision_for_local_steps(mixed_precision: str | None, is_fsdp2: bool) -> None:
    """Raise `ConfigError` for a value of Accelerate's `mixed_precision` that local steps do not support."""
    if mixed_precision == "fp8":
        raise ConfigError('mixed_precision must not be "fp8" with local steps. Use "bf16" or algorithm="allreduce".')
    if is_fsdp2 and mixed_precision == "fp16":
        raise ConfigError(
            'mixed_precision must be "no" or "bf16" with FSDP2 and local steps, got "fp16". Use "bf16" or '
            'algorithm="allreduce".'
        )


def check_trainer(trainer: Trainer) -> None:
    """Validate the settings of a newly constructed Trainer that no method supports.

    Raises:
        ConfigError: If a setting is not supported. The message names the argument, its value and an alternative.
    """
    check_accelerator(trainer.accelerator)
    args = trainer.args
    # This attribute is available from transformers 5.19.
    if getattr(trainer, "is_distributed_loading_by_transformers", False) and not keeps_sharding(trainer.accelerator):
        raise ConfigError(
            "distributed_config must not be set when decent-opt forms the replicas, got a model that was "
            f"sharded while loading. Call from_pretrained() without it, or {_USE_DEFAULT}."
        )
    if args.n_gpu > 1:
        raise Unsupported(
            f"n_gpu must be at most 1, because each process is one worker, got {args.n_gpu}. Launch with "
            f"torchrun --nproc_per_node {args.n_gpu}."
        )
    name = _optimizer_name(trainer)
    if "lomo" in name or "layerwise" in name:
        raise Unsupported(
            f'optim must not be an optimizer that {_STEPS_IN_BACKWARD}, got "{name}". Use "adamw_torch" or "adafactor".'
        )


def check_trainer_for_local_steps(trainer: Trainer) -> None:
    """Validate the settings of a Trainer that only the quantized all-reduce supports.

    Raises:
        ConfigError: If a setting is not supported. The message names the argument, its value and the alternatives.
    """
    check_accelerator_for_local_steps(trainer.accelerator)
    problem = _obstacle_to_local_steps(trainer)
    if problem is not None:
        raise ConfigError(f'{problem}. Alternatively, use algorithm="allreduce", which supports this setting.')


def _obstacle_to_local_steps(trainer: Trainer) -> str | None:
    args = trainer.args
    name = _optimizer_name(trainer)
    if "schedule_free" in name:
        return (
            f'optim must not be a schedule-free optimizer with local steps, got "{name}", which keeps two sets of '
            'weights, of which only one would be synchronized. Use "adamw_torch" with lr_scheduler_type="constant"'
        )
    if ("galore" in name or "apollo" in name) and args.save_strategy != "no":
        return (
            f'optim must not be GaLore or APOLLO with local steps and checkpoints, got "{name}", whose state cannot be '
            'loaded without executing code, even by a plain Trainer. Use save_strategy="no" or "adafactor"'
        )
    if args.auto_find_batch_size:
        return (
            "auto_find_batch_size must be False with local steps, got True, which restarts training only on the worker "
            "that runs out of memory. Use a fixed per_device_train_batch_size"
        )
    if getattr(args, "enable_jit_checkpoint", False):  # Available from transformers 5.
        return (
            "enable_jit_checkpoint must be False with local steps, got True, which makes each worker save whenever it "
            "receives a signal. Use save_steps, so that all workers save together"
        )
    if args.include_num_input_tokens_seen != "no":
        return (
            'include_num_input_tokens_seen must be "no" with local steps, got '
            f"{args.include_num_input_tokens_seen!r}, which makes all workers wait for each other at every "
            "micro-batch. Count each worker's tokens in a callback"
        )
    config: Any = args.accelerator_config  # Already converted to an AcceleratorConfig.
    dispatch = config.dispatch_batches
    if dispatch or (dispatch is None and isinstance(trainer.train_dataset, IterableDataset)):
        return (
            f"dispatch_batches must be False with local steps, got {dispatch} (the default, None, means True for an "
            "IterableDataset), which makes every step wait for rank 0's batch. Use "
            "accelerator_config={'dispatch_batches': False}"
        )
    return None


def _optimizer_name(trainer: Trainer) -> str:
    return str(getattr(trainer.args.optim, "value", trainer.args.optim))
