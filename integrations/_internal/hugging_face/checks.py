"""Reject Accelerator and Trainer settings that are incompatible with decentralized training.

Each error names an alternative. See docs/accelerate.md and docs/trainer.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from accelerate import Accelerator, DistributedType
from accelerate.utils import DDPCommunicationHookType
from torch.utils.data import IterableDataset

from decent_opt.errors import ConfigError

if TYPE_CHECKING:
    from transformers import Trainer

_STEPS_IN_BACKWARD = "they step inside backward(), before the workers can communicate"


def check_accelerator(accelerator: Accelerator) -> None:
    """Validate the settings of an Accelerator.

    Raises:
        ConfigError: If a setting is not supported. The message names an alternative.
    """
    kind = accelerator.distributed_type
    if dist.is_initialized() and dist.get_world_size() != accelerator.num_processes:
        raise ConfigError(
            f"num_processes: allowed is the number of processes that were started, {dist.get_world_size()}, got "
            f"{accelerator.num_processes}, since Accelerate finds no GPU; set ACCELERATE_USE_CPU=true, or pass "
            "--use_cpu to a Trainer"
        )
    if kind == DistributedType.FSDP:
        check_sharded(accelerator)
    if kind in (DistributedType.MEGATRON_LM, DistributedType.XLA):
        raise ConfigError(
            f"distributed_type: allowed are DDP, FSDP2 and DeepSpeed, got {kind.value}; use DDP, one process a GPU"
        )
    parallel = accelerator.parallelism_config
    # Sequence parallelism is available from Accelerate 1.12.
    if parallel is not None and (parallel.tp_enabled or parallel.cp_enabled or getattr(parallel, "sp_enabled", False)):
        raise ConfigError(
            "parallelism_config: allowed is data parallelism alone, with replicas as workers, got tensor, context "
            "or sequence parallelism; leave out tp_size, cp_size and sp_size"
        )
    if accelerator.mixed_precision == "fp8":
        raise ConfigError('mixed_precision: allowed are "no", "bf16" and "fp16", got "fp8"; use "bf16"')
    hook = getattr(accelerator.ddp_handler, "comm_hook", DDPCommunicationHookType.NO)
    if hook != DDPCommunicationHookType.NO:
        raise ConfigError(
            f"comm_hook must not be set, because decent-opt replaces DDP's all-reduce, got {hook.value!r}. To compress "
            'gradients, use algorithm="allreduce".'
        )


def check_sharded(accelerator: Accelerator) -> None:
    """Raise `ConfigError` unless an Accelerator with FSDP uses version 2."""
    if not accelerator.is_fsdp2:
        raise ConfigError(
            "fsdp_version must be 2, got 1. Set fsdp_version=2 in Accelerate's config, or fsdp_config={'version': 2} "
            "in the Trainer's arguments."
        )


def check_accelerator_for_local_steps(accelerator: Accelerator) -> None:
    """Raise `ConfigError` for a setting of an Accelerator that only the quantized all-reduce supports."""
    if accelerator.is_fsdp2 and accelerator.mixed_precision == "fp16":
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
    if getattr(trainer, "is_distributed_loading_by_transformers", False):
        raise ConfigError(
            "distributed_config: allowed is a model that each process holds as a whole, got one that was sharded when "
            "it was loaded; use from_pretrained() without distributed_config"
        )
    if args.n_gpu > 1:
        raise ConfigError(
            f"n_gpu: allowed is one GPU a process, which is a worker, got {args.n_gpu}; use torchrun --nproc_per_node "
            f"{args.n_gpu}"
        )
    name = _optimizer_name(trainer)
    if "lomo" in name or "layerwise" in name:
        raise ConfigError(
            f'optim: allowed is no "{name}", since {_STEPS_IN_BACKWARD}; use "adamw_torch" or "adafactor"'
        )


def check_trainer_for_local_steps(trainer: Trainer) -> None:
    """Validate the settings of a Trainer that only the quantized all-reduce supports.

    Raises:
        ConfigError: If a setting is not supported. The message names the argument, its value and the alternatives.
    """
    check_accelerator_for_local_steps(trainer.accelerator)
    problem = _obstacle_to_local_steps(trainer)
    if problem is not None:
        raise ConfigError(f'{problem}; algorithm="allreduce" supports this setting')


def _obstacle_to_local_steps(trainer: Trainer) -> str | None:
    args = trainer.args
    name = _optimizer_name(trainer)
    if "schedule_free" in name:
        return (
            f'optim: allowed is no "{name}", which keeps two models, and rounds would mix one of them; use '
            '"adamw_torch" with lr_scheduler_type="constant"'
        )
    if ("galore" in name or "apollo" in name) and args.save_strategy != "no":
        return (
            f'optim: allowed with checkpoints is no "{name}", whose state cannot be loaded without running code, also '
            'by a plain Trainer; use save_strategy="no", or "adafactor"'
        )
    if args.auto_find_batch_size:
        return (
            "auto_find_batch_size: allowed is False, got True, with which the worker that runs out of memory begins "
            "anew, alone; use a fixed per_device_train_batch_size"
        )
    if getattr(args, "enable_jit_checkpoint", False):  # Available from transformers 5.
        return (
            "enable_jit_checkpoint: allowed is False, got True, with which a worker saves when its own signal comes; "
            "use save_steps, with which all save together"
        )
    if args.include_num_input_tokens_seen != "no":
        return (
            f'include_num_input_tokens_seen: allowed is "no", got {args.include_num_input_tokens_seen!r}, with which '
            "all workers wait for each other at every micro-batch; count the tokens of a worker in a callback"
        )
    config: Any = args.accelerator_config  # Already converted to an AcceleratorConfig.
    dispatch = config.dispatch_batches
    if dispatch or (dispatch is None and isinstance(trainer.train_dataset, IterableDataset)):
        return (
            f"dispatch_batches: allowed is False, got {dispatch} (which is True for an IterableDataset), with which "
            "every step waits for rank 0's batch; use accelerator_config={'dispatch_batches': False}"
        )
    return None


def _optimizer_name(trainer: Trainer) -> str:
    return str(getattr(trainer.args.optim, "value", trainer.args.optim))
