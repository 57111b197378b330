"""A stand-in for HSDP's replicate process group, which averages gradients with the quantized all-reduce.

FSDP2 has no public way to replace HSDP's all-reduce: `set_all_reduce_hook` runs after it, and on a one-dimensional mesh
it ignores `set_requires_all_reduce(False)`. We therefore replace the process group that FSDP2 passes to
`dist.all_reduce`. Everything else remains HSDP's own code: gradient accumulation, divide factors, CPU offloading, the
lifetime of the buffers, and the side stream on which the all-reduce overlaps with the backward pass on a GPU.

The codec must know where each gradient lies in the flat buffer. Which parameters FSDP2 packs, and in what order,
depends on the version of torch, so we read both from the arguments of its `foreach_reduce`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp._fully_shard import _fsdp_param_group

from decent_opt._patching import once, patch
from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.compression.tiles import Matrix, matrices_of_slice
from decent_opt.errors import DecentError
from decent_opt.integrations._internal.divergence import DivergenceCheck
from decent_opt.integrations._internal.fsdp.private_api import (
    FSDPMeshInfo,
    FSDPParam,
    FSDPParamGroup,
    FSDPState,
    HSDPMeshInfo,
)
from decent_opt.state.ddp_ignored import is_ddp_ignored


class QuantizedReplicateGroup:
    """Implements the two methods that FSDP2 calls on its replicate group, `size` and `allreduce`."""

    def __init__(self, allreduce: QuantizedAllReduce, check: DivergenceCheck | None = None) -> None:
        self._allreduce = allreduce
        self._check = check
        self._parameters: list[FSDPParam] = []  # those whose gradients are in the buffer that FSDP2 is reducing
        self._error: Exception | None = None
        self._has_averaged = False

    def install(self, groups: Sequence[FSDPParamGroup], states: Sequence[FSDPState]) -> None:
        """Make FSDP2 all-reduce the gradients of `groups` through this object. `states` are those of the model."""
        _patch_foreach_reduce()
        is_sharded = any(isinstance(group.mesh_info, FSDPMeshInfo) for group in groups)
        self._allreduce.monitor.report.engine = "HSDP" if is_sharded and self.size() > 1 else "FSDP2"
        for group in groups:
            # Changed in place, because the group's parameters share this object and FSDP2 compares it with others.
            info: Any = group.mesh_info
            if type(info) is FSDPMeshInfo:
                info.__class__ = HSDPMeshInfo
            info.replicate_process_group = self
        for state in states:
            vars(state)["_root_post_backward_final_callback"] = partial(self._end_backward, state)

    def size(self) -> int:
        """Return the number of replicas."""
        return self._allreduce.size

    def allreduce(self, tensors: list[Tensor], options: dist.AllreduceOptions) -> None:
        """Reduce a flat buffer of gradient shards across the replicas, in place and on the current stream."""
        (buffer,) = tensors
        try:
            for run in _runs_of_matrices(self._parameters, buffer):
                self._allreduce.average_flat_(buffer, list(run), list(run.values()))
        except Exception as error:
            # `dist.all_reduce` would look up this object to log the error, and raise a ValueError in its place.
            self._error = error
            return
        self._has_averaged = True
        operation: Any = options.reduceOp  # torch's annotations do not allow this comparison
        if operation == dist.ReduceOp.SUM:  # FSDP2 divides by itself in float16 or with a custom factor
            buffer.mul_(self.size())

    @torch.compiler.disable
    def reduce_gradients(
        self, reduce: Callable[..., Any], fsdp_params: list[FSDPParam], *args: Any, **kwargs: Any
    ) -> Any:
        """Run FSDP2's reduction of these parameters' gradients, which calls `allreduce` unless they are accumulated."""
        self._parameters = fsdp_params
        result = reduce(fsdp_params, *args, **kwargs)
        error = self._error
        if error is not None:
            self._error = None
            raise error
        return result

    @torch.compiler.disable
    def _end_backward(self, state: FSDPState) -> None:
        """Run FSDP2's callback at the end of a backward pass, record its traffic, and compare the replicas."""
        with self._allreduce.timer.span("exposed"):  # the callback waits for the stream of the all-reduce
            type(state)._root_post_backward_final_callback(state)
        if self._has_averaged:
            self._has_averaged = False
            self._allreduce.end_step()
            if self._check is not None:
                self._check.after_exchange()


@once
def _patch_foreach_reduce() -> None:
    """Route the reductions that use a `QuantizedReplicateGroup` through it. Those of other models are unchanged."""
    original = _fsdp_param_group.foreach_reduce

    @wraps(original)
    def foreach_reduce(*args: Any, **kwargs: Any) -> Any:
        for argument in (*args, *kwargs.values()):
            if isinstance(argument, QuantizedReplicateGroup):
                return argument.reduce_gradients(original, *args, **kwargs)
        return original(*args, **kwargs)

    patch(_fsdp_param_group.__name__, foreach_reduce=foreach_reduce)


def _runs_of_matrices(parameters: Sequence[FSDPParam], buffer: Tensor) -> list[dict[Matrix, FSDPParam]]:
    """Locate the gradients in FSDP2's buffer, where each shard is padded to the size of the largest one.

    A parameter that each replica keeps to itself ends a run, so that only padding lies between a run's matrices.
    """
    runs: list[dict[Matrix, FSDPParam]] = [{}]
    offset = 0
    for parameter in parameters:
        shape = parameter.sharded_size
        if is_ddp_ignored(parameter.sharded_param):
            runs.append({})
        else:
            runs[-1] |= dict.fromkeys(matrices_of_slice(shape, 0, shape.numel(), offset), parameter)
        offset += parameter.padded_sharded_param_size.numel()
    if offset != buffer.numel():
        raise DecentError(
            f"FSDP2's gradient buffer must have {offset} elements, got {buffer.numel()}. "
            f"Please report this with your version of torch, {torch.__version__}."
        )
    return [run for run in runs if run]
