"""ZeRO-3's reduce-scatter. Gradients are held until the engine's accumulation boundary, or until they are accessed."""

from __future__ import annotations

from functools import partial
from operator import attrgetter, itemgetter
from typing import Any

import torch
from torch import Tensor

from decent_opt._private_api import ZERO3_GRADIENTS
from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient, LayoutCache
from decent_opt.exchange.attachment import Attachment
from decent_opt.integrations._internal.duplicates import duplicates_of_engine

_REDUCE_SCATTER = "_DeepSpeedZeroOptimizer_Stage3__avg_scatter_grads"
_REDUCE_BUCKET = "_DeepSpeedZeroOptimizer_Stage3__reduce_and_partition_ipg_grads"


class Stage3Gradients:
    """Replaces the reduce-scatter of one optimizer.

    `partition_grads` must stay unwrapped, or DeepSpeed silently stops zeroing the gradients of unused parameters.
    """

    def __init__(self, engine: Any, attachment: Attachment) -> None:
        ZERO3_GRADIENTS.check(engine.optimizer)
        self._engine = engine
        self._zero = engine.optimizer
        self._attachment = attachment
        self._sharded = attachment.sharded
        zero = self._zero
        self._parameters = {p.ds_id: p for group in zero.fp16_groups for p in group}
        self._duplicates = duplicates_of_engine(engine)
        self._layout_of = LayoutCache(self._make_layout, itemgetter(0))
        replacements = attachment.replacements
        replacements.set(zero, reduce_scatter=True)  # The alternative, an all-reduce, gives each rank the same shard.
        replacements.wrap(zero, _REDUCE_SCATTER, self._reduce)
        replacements.before(zero, "independent_gradient_partition_epilogue", self._end_backward)
        replacements.before(zero, "_get_fp32_grad_state_partition", attachment.on_gradient_access)
        replacements.before(zero, "get_fp32_grad_partitions", attachment.on_gradient_access)
        replacements.before(zero, "zero_grad", attachment.drop_gradients)

    def _reduce(self, plain: Any, parameters: list[Any], dtype: torch.dtype) -> list[Tensor]:
        """Return this rank's shards of the mean gradients, without padding, or none if they will follow later."""
        zero = self._zero
        collectives = self._sharded.over(parameters[0].ds_process_group)
        if collectives is None:
            return list(plain(parameters, dtype))
        size = collectives.group.size
        layout, spans = self._layout_of(tuple(map(attrgetter("ds_id"), parameters)), dtype, collectives.group)
        flats = [parameter.grad.to(dtype).view(-1) for parameter in parameters if parameter.ds_numel]
        if not flats:
            return [parameter.grad.view(-1) for parameter in parameters]
        buffer = flats[0]
        if len(flats) > 1 or buffer.numel() != layout.bounds[-1]:  # DeepSpeed's own reduce-scatter packs too.
            buffer = torch._chunk_cat(flats, 0, size).view(-1)
        scale = 1 / size
        if hasattr(zero, "_gradient_averaging_world_size"):  # Older versions always divide by the group's size.
            scale = zero.sequence_parallel_size / zero._gradient_averaging_world_size(parameters, size)
        hold = self._attachment.should_hold(self._engine.is_gradient_accumulation_boundary())
        own = layout.row(buffer, collectives.group.rank)
        if hold or not collectives.gradients.is_long_link:
            collectives.gradients.reduce_(layout, buffer, own, scale, hold)
            return [own[start:stop] for start, stop in spans]
        # The bucket shares its transfer with later ones. Only this rank's shards stay in memory until then.
        own = torch.empty_like(own)
        deliver = partial(self._deliver, list(parameters), [own[start:stop] for start, stop in spans])
        for parameter in parameters:  # as in `partition_grads`
            if not own.is_cpu:
                parameter.grad.record_stream(torch.get_device_module(own.device).current_stream(own.device))
            parameter.grad = None
        collectives.gradients.reduce_(layout, buffer, own, scale, hold, then=deliver, is_copy=True)
        return []

    def _deliver(self, parameters: list[Any], shards: list[Tensor]) -> None:
        """Pass a bucket's complete shards to DeepSpeed."""
        # Reentrant checkpointing may have produced the next gradient of a shared weight, which DeepSpeed would free.
        newer = [(parameter, parameter.grad) for parameter in parameters if parameter.grad is not None]
        self._zero.partition_grads(parameters, shards)
        for parameter, gradient in newer:
            data = parameter.data
            parameter.data = data.new_empty(()).expand_as(gradient)  # A released parameter lacks the gradient's shape.
            parameter.grad = gradient
            parameter.data = data

    def _make_layout(
        self, ids: tuple[int, ...], dtype: torch.dtype, group: ShardGroup
    ) -> tuple[BufferLayout, list[tuple[int, int]]]:
        """Return the layout of a bucket, and where its gradients' shards are in this rank's row."""
        gradients = []
        for parameter in map(self._parameters.__getitem__, ids):
            width = parameter.partition_numel()
            sizes = tuple(max(0, min(width, parameter.ds_numel - rank * width)) for rank in range(group.size))
            accumulation_dtype = torch.promote_types(self._zero.gradient_accumulation_dtype, parameter.dtype)
            is_exact = parameter in self._duplicates
            gradients.append(Gradient(parameter.ds_id, tuple(parameter.ds_shape), sizes, accumulation_dtype, is_exact))
        layout = BufferLayout.padded(gradients, dtype)
        return layout, layout.spans(group.rank)

    def _end_backward(self) -> None:
        is_boundary = self._engine.is_gradient_accumulation_boundary()
        may_defer = any(collectives.gradients.is_long_link for collectives in self._sharded.active)
        if may_defer and not self._attachment.should_hold(is_boundary):
            self.complete()  # Even if nothing is incomplete yet, the last bucket would be.
        elif is_boundary:
            self._attachment.complete_gradients()  # This pass may have skipped some parameters.

    @torch.no_grad()
    def complete(self) -> None:
        """Add all held parts to DeepSpeed's gradient shards, as if another micro-batch had produced them."""
        from deepspeed.accelerator import get_accelerator

        zero = self._zero
        for dtype in sorted(zero.ipg_buckets, key=str):  # first, or their parameters would be sent twice
            getattr(zero, _REDUCE_BUCKET)(dtype)
        with get_accelerator().stream(zero.reduce_and_partition_stream):
            for key, values in self._sharded.send_held():
                zero.partition_grads([self._parameters[key]], [values])
        if not get_accelerator().resolves_data_dependency():
            zero.reduce_and_partition_stream.synchronize()
