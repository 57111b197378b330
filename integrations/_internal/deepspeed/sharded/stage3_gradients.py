"""ZeRO-3's reduce-scatter. Gradients are held until the engine's accumulation boundary, or until they are accessed."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from decent_opt._private_api import ZERO3_GRADIENTS
from decent_opt.algorithms.sharded.collectives import ShardedCollectives
from decent_opt.algorithms.sharded.reduce_scatter import Gradient
from decent_opt.integrations._internal.deepspeed.sharded.held_gradients import HeldGradients
from decent_opt.integrations._internal.hooks import call_around, call_before

_REDUCE_SCATTER = "_DeepSpeedZeroOptimizer_Stage3__avg_scatter_grads"
_REDUCE_BUCKET = "_DeepSpeedZeroOptimizer_Stage3__reduce_and_partition_ipg_grads"


class Stage3Gradients(HeldGradients):
    """Replaces the reduce-scatter of one optimizer.

    `partition_grads` must stay unwrapped, or DeepSpeed silently stops zeroing the gradients of unused parameters.
    """

    def __init__(self, engine: Any, sharded: ShardedCollectives) -> None:
        ZERO3_GRADIENTS.check(engine.optimizer)
        super().__init__(engine, sharded)
        zero = self._zero
        self._parameters = {p.ds_id: p for group in zero.fp16_groups for p in group}
        zero.reduce_scatter = True  # The alternative, an all-reduce, gives each rank the same shard.
        call_around(zero, _REDUCE_SCATTER, self._reduce)
        call_before(zero, "independent_gradient_partition_epilogue", self._end_backward)
        call_before(zero, "_get_fp32_grad_state_partition", self._on_access)
        call_before(zero, "get_fp32_grad_partitions", self._on_access)
        call_before(zero, "zero_grad", self._drop)

    def _reduce(self, plain: Any, parameters: list[Any], dtype: torch.dtype) -> list[Tensor]:
        """Return this rank's shards of the mean gradients, without padding."""
        zero = self._zero
        collectives = self._sharded.over(parameters[0].ds_process_group)
        if collectives is None:
            return list(plain(parameters, dtype))
        size = collectives.group.size
        gradients = []
        for parameter in parameters:
            flat = parameter.grad.to(dtype).view(-1)
            shards = flat.tensor_split([rank * parameter.partition_numel() for rank in range(1, size)])
            accumulation_dtype = torch.promote_types(zero.gradient_accumulation_dtype, parameter.dtype)
            gradients.append(Gradient(parameter.ds_id, parameter.ds_shape, shards, accumulation_dtype))
        scale = 1 / size
        if hasattr(zero, "_gradient_averaging_world_size"):  # Older versions always divide by the group's size.
            scale = zero.sequence_parallel_size / zero._gradient_averaging_world_size(parameters, size)
        hold = self._sharded.config.micro_batches != 1 and not self._engine.is_gradient_accumulation_boundary()
        collectives.gradients.reduce_(gradients, scale, hold)
        return [gradient.shards[collectives.group.rank] for gradient in gradients]

    def _end_backward(self) -> None:
        if self._engine.is_gradient_accumulation_boundary():
            self._complete()  # This pass may have skipped some parameters.

    @torch.no_grad()
    def _complete(self) -> None:
        """Add all held parts to DeepSpeed's gradient shards, as if another micro-batch had produced them."""
        if not self._sharded.is_holding:
            return
        from deepspeed.accelerator import get_accelerator

        zero = self._zero
        for dtype in sorted(zero.ipg_buckets, key=str):  # first, or their parameters would be sent twice
            getattr(zero, _REDUCE_BUCKET)(dtype)
        with get_accelerator().stream(zero.reduce_and_partition_stream):
            for key, values in self._sharded.send_held():
                zero.partition_grads([self._parameters[key]], [values])
        if not get_accelerator().resolves_data_dependency():
            zero.reduce_and_partition_stream.synchronize()

    def _drop(self) -> None:
        for collectives in self._sharded.active:
            collectives.gradients.drop()
