"""Access to the gradient shards that ZeRO holds between the last backward pass and the optimizer step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._private_api import check_instance

_NORM_PIECE = 2**20  # elements that are converted to float64 at a time


class GradientSlice(NamedTuple):
    """This rank's part of one parameter's gradient.

    Attributes:
        parameter: the model's parameter.
        shape: the shape of the whole parameter.
        start: the index of the slice's first element in the flattened parameter.
        values: a view of the memory that DeepSpeed's step reads, without padding.
    """

    parameter: Tensor
    shape: torch.Size
    start: int
    values: Tensor


class GradientShards:
    """The gradient shards of ZeRO stages 1 and 2, which cut each flattened parameter group into equal partitions."""

    needs: tuple[str, ...] = ("params_in_partition", "grad_start_offset", "get_param_id")

    def __init__(self, engine: Any) -> None:
        self.zero = engine.optimizer
        self.device = engine.device
        self.offloaded = bool(engine.zero_cpu_offload())
        self.rank = dist.get_rank(engine.mpu.intra_node)
        offload_needs = ("grad_position", "norm_for_param_grads") if self.offloaded else ()
        check_instance("deepspeed", type(self.zero).__name__, self.zero, (*self.needs, *offload_needs))

    def slices(self) -> list[GradientSlice]:
        """Return the non-empty slices of the accumulated gradients, in the same order in every shard group."""
        found = [part for part in self._find() if part.values.numel()]
        if self.offloaded:
            from deepspeed.accelerator import get_accelerator

            get_accelerator().synchronize()  # the backward pass copies gradients to host memory asynchronously
        return found

    def refresh_norms(self, slices: list[GradientSlice]) -> None:
        """Recompute the norms and the overflow flag, which ZeRO-Offload computes during the backward pass."""
        if not self.offloaded:
            return
        overflow = False
        for part in slices:
            norm = _norm(part.values)
            self.zero.norm_for_param_grads[self.zero.get_param_id(part.parameter)] = norm
            overflow |= not norm.isfinite()
        self._set_overflow(overflow)

    def order_before_step(self) -> None:
        """Make the step wait for the work on the current stream. In stages 1 and 2, it runs on that stream itself."""

    def _find(self) -> Iterator[GradientSlice]:
        for group, in_partition in enumerate(self.zero.params_in_partition):
            parameters = [p for p in in_partition if p.numel()]
            starts = self.zero.grad_start_offset[group][self.rank]
            # The gradients may end with an entry that pads the partition.
            for parameter, values in zip(parameters, self._gradients(group, parameters), strict=False):
                start = int(starts[self.zero.get_param_id(parameter)])
                yield GradientSlice(parameter, parameter.shape, start, values)

    def _gradients(self, group: int, parameters: list[Tensor]) -> list[Tensor]:
        if not self.offloaded:
            gradients = self.zero.averaged_gradients[group]
            return [g for g in gradients if g.numel() and not getattr(g, "_zero_padding", False)]
        flat = self.zero.single_partition_of_fp32_groups[group].grad
        positions = [self.zero.grad_position[self.zero.get_param_id(p)] for p in parameters]
        return [flat.narrow(0, offset, numel) for _, _, offset, numel in positions]

    def _set_overflow(self, overflow: bool) -> None:
        self.zero.local_overflow = overflow


class Stage3GradientShards(GradientShards):
    """The gradient shards of ZeRO stage 3, which cuts each parameter into equal, padded partitions."""

    needs = ("inf_or_nan_tracker", "get_param_id", "reduce_and_partition_stream")

    def order_before_step(self) -> None:
        # The overflow check reads the gradients on this stream. If it saw them before they are averaged, one replica
        # would skip the step while the others apply its infinities.
        if (stream := self.zero.reduce_and_partition_stream) is not None:
            stream.wait_stream(torch.get_device_module(self.device).current_stream(self.device))

    def _find(self) -> Iterator[GradientSlice]:
        # The step would otherwise zero the mean gradient of parameters that only other shard groups have used.
        if (fill_unused := getattr(self.zero, "_fill_missing_grad_partitions", None)) is not None:
            fill_unused()
        for group, parameters in enumerate(self.zero.fp16_groups):
            for parameter, padded in zip(parameters, self._gradients(group, parameters), strict=True):
                start = self.rank * parameter.partition_numel()
                values = padded[: max(parameter.ds_numel - start, 0)]
                yield GradientSlice(parameter, parameter.ds_shape, start, values)

    def _gradients(self, group: int, parameters: list[Any]) -> list[Tensor]:
        if not self.offloaded:
            return list(self.zero.averaged_gradients[group])
        flat = self.zero.fp32_partitioned_groups_flat[group].grad
        return list(flat.split([p.partition_numel() for p in parameters]))

    def _set_overflow(self, overflow: bool) -> None:
        self.zero.inf_or_nan_tracker.fill_(overflow)


def gradient_shards(engine: Any) -> GradientShards:
    """Return the gradient shards of an engine in ZeRO stage 1, 2 or 3."""
    return Stage3GradientShards(engine) if engine.zero_optimization_stage() == 3 else GradientShards(engine)


def _norm(values: Tensor) -> Tensor:
    """Return the norm in float64, like DeepSpeed. On a CPU, a long float32 sum loses its small terms."""
    norms = [torch.linalg.vector_norm(piece, dtype=torch.float64) for piece in values.split(_NORM_PIECE)]
    return torch.stack(norms).square().sum().sqrt()
