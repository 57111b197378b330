"""What `sparse` needs from a DeepSpeed engine: its master weights, its loss scale, and the steps that it skips."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Protocol

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from decent_opt.errors import ConfigError
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.duplicates import duplicates_of_engine
from decent_opt.sparse.method import Sparse
from decent_opt.sparse.public_weights import ONE_PARAMETER, Spans, spans_in


class Engine(Protocol):
    """The part of `DeepSpeedEngine` that is used here."""

    module: Any  # a `PipelineModule` with `pipeline_parallelism`
    basic_optimizer: Optimizer | None
    optimizer: Any  # one of six wrappers, whose attributes depend on the stage and the dtype
    global_steps: int
    pipeline_parallelism: bool

    def zero_optimization(self) -> bool: ...

    def zero_optimization_partition_weights(self) -> bool: ...


def prepare_engine(engine: Engine, sparse: Sparse, hooks: Replacements) -> None:
    """Connect an engine to its state.

    Raises:
        ConfigError: With SuperOffload.
    """
    if engine.basic_optimizer is None:
        return
    zero = engine.optimizer
    if "SuperOffload" in type(zero).__name__:
        raise ConfigError("super_offload must be false with sparse, because another process then steps, got true.")
    sparse.weights.locate = partial(_master_weights, engine, engine.basic_optimizer)
    sparse.loss_scale = lambda: float(getattr(zero, "loss_scale", 1.0))
    hooks.after(engine, "load_checkpoint", partial(_resume, engine, sparse))
    if zero is not engine.basic_optimizer:
        hooks.after(zero, "step", sparse.discard)  # After an overflow, no optimizer has stepped.
    if not engine.zero_optimization():
        hooks.after(engine, "zero_grad", sparse.discard)
    if hasattr(zero, "_can_copy_back_from_cpu_adam"):  # That kernel would upload the weights before they have moved.
        hooks.set(zero, _can_copy_back_from_cpu_adam=lambda _: False)
    sparse.resume_at(engine.global_steps)


def _resume(engine: Engine, sparse: Sparse) -> None:
    sparse.restart()
    sparse.resume_at(engine.global_steps)


def _master_weights(engine: Engine, optimizer: Optimizer, tensors: Sequence[Tensor]) -> dict[Tensor, Spans]:
    """Locate the parameters in the tensors that the optimizer updates."""
    zero = engine.optimizer
    found: dict[Tensor, Spans] = {}
    duplicates = duplicates_of_engine(engine)
    if engine.zero_optimization_partition_weights():
        for master, group in zip(zero.fp32_partitioned_groups_flat, zero.fp16_groups, strict=True):
            ends = accumulate((parameter.partition_numel() for parameter in group), initial=0)
            found[master] = [slice(*span) for p, span in zip(group, pairwise(ends), strict=True) if p not in duplicates]
        return found

    stepped = {tensor for group in optimizer.param_groups for tensor in group["params"]}
    if stepped.isdisjoint(tensors):  # An abandoned engine may have lost its process groups.
        return {}
    # Pipeline stages partition a tied weight differently, so its copies stay equal only if they step as usual.
    ties = engine.module.get_tied_weights_and_groups() if engine.pipeline_parallelism else []
    shared = duplicates.union(weight for weight, _ in ties)
    parameters = [parameter for parameter in engine.module.parameters() if parameter not in shared]
    for master, flat in _flat_copies(zero):
        found[master] = spans_in(flat, parameters)
    return {tensor: () if tensor in shared else ONE_PARAMETER for tensor in stepped} | found


def _flat_copies(zero: Any) -> list[tuple[Tensor, Tensor]]:
    """Pair the master weights of stages 0 to 2 with the model's memory to which they are copied."""
    if hasattr(zero, "fp32_groups_flat"):
        return list(zip(zero.fp32_groups_flat, zero.fp16_groups_flat, strict=True))
    if hasattr(zero, "single_partition_of_fp32_groups"):
        masters = zero.single_partition_of_fp32_groups
        partitions = zero.parallel_partitioned_bit16_groups
    elif hasattr(zero, "fp32_groups_flat_partition"):
        masters = zero.fp32_groups_flat_partition
        partitions = zero.bf16_partitioned_groups
    else:
        groups = zip(getattr(zero, "fp32_groups", ()), getattr(zero, "fp16_groups", ()), strict=True)
        return [pair for group in groups for pair in zip(*group, strict=True)]
    ranks = map(dist.get_rank, zero.real_dp_process_group)
    return [(master, parts[rank]) for master, parts, rank in zip(masters, partitions, ranks, strict=True)]
