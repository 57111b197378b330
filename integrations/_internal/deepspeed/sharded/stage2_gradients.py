"""The gradient reduction of ZeRO-1 and ZeRO-2.

These stages partition the flattened model, so a bucket usually has a single owner. All buckets are therefore held.
In the boundary's backward pass, each leaves in the background as soon as it is summed. They are added at the end of
that pass, before DeepSpeed computes norms or checks for an overflow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._private_api import ZERO2_GRADIENTS
from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient, LayoutCache
from decent_opt.collectives.scratch import batched
from decent_opt.communication.rdma import nccl_may_use_rdma
from decent_opt.exchange.attachment import Attachment
from decent_opt.exchange.sharded import Collectives
from decent_opt.integrations._internal.duplicates import duplicates_of_engine

_PACKED_ELEMENTS = 2**25  # which bounds the copy of a bucket. A larger gradient needs none, unless it is cast.

_Place = tuple[int, int, int]  # a parameter's group, its index there, and DeepSpeed's ID for it


class _Packing(NamedTuple):
    """How some gradients of a bucket become a buffer with a row per owner.

    Attributes:
        parts: The index of a gradient and a span of it, for each shard in the buffer's order.
        own: Those that this rank owns.
    """

    layout: BufferLayout
    parts: list[tuple[int, slice]]
    own: list[tuple[int, slice]]


class Stage2Gradients:
    """Replaces the reduction of one optimizer. Its `zero_grad` keeps accumulated partitions, and so the held parts."""

    def __init__(self, engine: Any, attachment: Attachment) -> None:
        ZERO2_GRADIENTS.check(engine.optimizer)
        self._engine = engine
        self._zero = engine.optimizer
        self._attachment = attachment
        self._sharded = attachment.sharded
        zero = self._zero
        self._positions = {id(p): position for own in zero.params_in_partition for position, p in enumerate(own)}
        self._duplicates = duplicates_of_engine(engine)
        tied = engine.module.get_tied_weights_and_groups() if engine.pipeline_parallelism else []
        self._tied = {id(weight) for weight, _ in tied}
        # With offloading, DeepSpeed 0.18 cannot add a second gradient within a micro-batch.
        self._holds = not zero.cpu_offload or hasattr(zero, "_offload_partition_only_param_ids")
        # Background messages use gloo. Beside RDMA, that could cost far more than the overlap saves.
        has_rdma = engine.device.type != "cpu" and nccl_may_use_rdma()
        self._overlaps = not any(self._sharded.active[0].group.control.gather(has_rdma))
        self._packing_of = LayoutCache(self._make_packing, attrgetter("layout"))
        replacements = attachment.replacements
        # These settings only choose between collectives that give each rank the same partition.
        replacements.set(zero, reduce_scatter=True, use_multi_rank_bucket_allreduce=True)
        replacements.wrap(zero, "allreduce_and_scatter", self._reduce)
        replacements.before(zero, "independent_gradient_partition_epilogue", self._end_backward)
        replacements.after(zero, "_link_all_hp_params", self._watch_accessors, always=True)
        self._watch_accessors()

    def _reduce(self, plain: Callable[..., None], slices: Sequence[Any], dtype: torch.dtype, **options: Any) -> None:
        """Sum the bucket's gradients, which are already divided, on their owners.

        Args:
            slices: (owners, values, optionally an accumulator). Ranks may merge them differently, so the layout is
                derived from the bucket's parameters, whose gradients share their memory.
        """
        zero = self._zero
        process_group = options["process_group"]
        collectives = self._sharded.over(process_group)
        if collectives is None:
            plain(slices, dtype, **options)
            return
        bucket = zero.ipg_buckets[dtype]
        gradients = []
        for (group, index, number), values in zip(bucket.params, bucket.grads, strict=True):
            if zero.real_dp_process_group[group] is not process_group:  # Experts have their own.
                continue
            if id(zero.bit16_groups[group][index]) in self._tied:
                # Pipeline stages partition a tied weight differently, so quantization would let its copies drift apart.
                dist.all_reduce(values.detach(), group=process_group)
            else:
                gradients.append(((group, index, number), values.detach().view(-1)))
        sum_dtype = torch.float32 if zero.sequence_parallel_size > 1 else dtype  # as in `allreduce_bucket`
        for batch in batched(gradients, lambda gradient: gradient[1].numel(), _PACKED_ELEMENTS):
            self._reduce_packed(collectives, sum_dtype, *zip(*batch, strict=True))
        if self._overlaps and self._sends_this_pass():
            collectives.gradients.post_held(place[:2] for place, _ in gradients)
        for _, values, *accumulators in slices:
            if accumulators and accumulators[0] is not None:
                accumulators[0].add_(values)

    def _reduce_packed(
        self, collectives: Collectives, dtype: torch.dtype, places: tuple[_Place, ...], flats: Sequence[Tensor]
    ) -> None:
        rank = collectives.group.rank
        layout, parts, own = self._packing_of(places, dtype, rank)
        if not parts:
            return
        buffer = flats[0] if len(flats) == 1 else torch.cat([flats[index][span] for index, span in parts])
        buffer = buffer.to(dtype)
        row = layout.row(buffer, rank)
        collectives.gradients.reduce_(layout, buffer, row, 1.0, self._holds)
        if own and buffer is not flats[0]:
            targets = [flats[index][span] for index, span in own]
            torch._foreach_copy_(targets, row.split_with_sizes(list(map(Tensor.numel, targets))))

    def _make_packing(self, places: tuple[_Place, ...], dtype: torch.dtype, rank: int) -> _Packing:
        zero = self._zero
        accumulation_dtype = torch.promote_types(zero.gradient_accumulation_dtype, dtype)
        gradients = []
        for group, index, number in places:
            shape = zero.bit16_groups[group][index].shape
            sizes = self._sizes(group, number, shape.numel())
            is_exact = zero.bit16_groups[group][index] in self._duplicates
            gradients.append(Gradient((group, index), tuple(shape), tuple(sizes), accumulation_dtype, is_exact))
        rows: list[list[tuple[int, slice]]] = [[] for _ in gradients[0].sizes]
        for index, gradient in enumerate(gradients):
            for row, size, stop in zip(rows, gradient.sizes, accumulate(gradient.sizes), strict=True):
                if size:
                    row.append((index, slice(stop - size, stop)))
        return _Packing(BufferLayout.packed(gradients, dtype), [part for row in rows for part in row], rows[rank])

    def _sizes(self, group: int, number: int, numel: int) -> list[int]:
        """Return how many elements of a parameter each rank owns."""
        zero = self._zero
        sizes = [0] * dist.get_world_size(zero.real_dp_process_group[group])
        for owner in sorted(zero.param_to_partition_ids[group][number], reverse=True):
            start = int(zero.grad_start_offset[group][owner][number])
            sizes[owner] = numel - start
            numel = start
        return sizes

    def _sends_this_pass(self) -> bool:
        return not self._attachment.should_hold(self._engine.is_gradient_accumulation_boundary())

    def _end_backward(self) -> None:
        if self._sends_this_pass():
            self._zero.reduce_ipg_grads()  # the last bucket
            self._attachment.complete_gradients()

    def _watch_accessors(self) -> None:
        """Cover `safe_get_full_grad` and `safe_set_full_grad`, whose methods DeepSpeed binds again after loading."""
        for parameter in (parameter for group in self._zero.bit16_groups for parameter in group):
            for name in ("get_full_hp_grad", "set_full_hp_grad"):
                self._attachment.replacements.before(parameter, name, self._attachment.on_gradient_access)

    @torch.no_grad()
    def complete(self) -> None:
        """Add all held parts to DeepSpeed's gradient partitions."""
        from deepspeed.accelerator import get_accelerator

        get_accelerator().synchronize()  # Buckets are reduced on another stream, and offloaded asynchronously.
        for (group, index), values in self._sharded.send_held():
            self._accumulate(group, self._zero.bit16_groups[group][index], values)

    def _accumulate(self, group: int, parameter: Any, values: Tensor) -> None:
        """Add to this rank's part of a gradient, in whichever of its four places DeepSpeed keeps the sum."""
        zero = self._zero
        rank = dist.get_rank(zero.real_dp_process_group[group])
        number = zero.get_param_id(parameter)
        start = int(zero.grad_start_offset[group][rank][number])
        span = slice(start, start + len(values))
        compact_slice = getattr(zero, "_get_compact_grad_partition_slice", lambda *_: None)
        if (compact := compact_slice(group, rank, number, len(values))) is not None:
            compact.add_(values)
        elif zero.cpu_offload:
            whole = torch.zeros_like(parameter)
            whole.view(-1)[span] = values
            setattr(parameter, "grad_accum" if zero.use_grad_accum_attribute else "grad", whole)
            zero.copy_grads_in_partition(parameter, group)
            zero.clear_grad_attribute(parameter)
        elif (earlier := zero.all_grad_tensors.get(group)) is not None:
            earlier[self._positions[id(parameter)]].view(-1)[span].add_(values)
        else:
            zero.get_param_gradient_attribute(parameter).view(-1)[span].add_(values)
