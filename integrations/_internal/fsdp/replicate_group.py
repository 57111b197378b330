"""A stand-in for HSDP's replicate process group, which averages gradients with the quantized all-reduce.

Only the newest torch has a public way to replace HSDP's all-reduce. `set_all_reduce_hook` runs after it, and on a
one-dimensional mesh it ignores `set_requires_all_reduce(False)`. We therefore replace FSDP2's process group, and during
a reduction also the `all_reduce` that its module sees, so that a script's wrapper of `dist.all_reduce` never receives
the stand-in. Everything else remains HSDP's own code: gradient accumulation, divide factors, CPU offloading, the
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
from torch.distributed.fsdp._fully_shard import _fsdp_collectives, _fsdp_param_group

from decent_opt._patching import once, patch, replaced
from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.compression.tiles import Matrix, matrices_of_slice
from decent_opt.errors import DecentError
from decent_opt.integrations._internal.distributed import DistributedProxy
from decent_opt.integrations._internal.divergence import DivergenceCheck
from decent_opt.integrations._internal.fsdp.collectives import has_custom_all_reduce
from decent_opt.integrations._internal.fsdp.private_api import (
    FSDPMeshInfo,
    FSDPParam,
    FSDPParamGroup,
    FSDPState,
    HSDPMeshInfo,
)
from decent_opt.state.ddp_ignored import is_ddp_ignored


class QuantizedReplicateGroup:
    """Takes the place of FSDP2's replicate group, of which FSDP2 itself calls only `size`."""

    def __init__(
        self, allreduce: QuantizedAllReduce, replicas: dist.ProcessGroup, check: DivergenceCheck | None = None
    ) -> None:
        self._allreduce = allreduce
        self._replicas = replicas
        self._check = check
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

    def all_reduce(
        self, parameters: Sequence[FSDPParam], buffer: Tensor, *, group: Any, op: Any, **options: Any
    ) -> None:
        """Reduce the flat buffer of these parameters' gradient shards, in place and on the current stream."""
        if group is not self:  # A gradient hook may start another reduction inside ours.
            dist.all_reduce(buffer, group=group, op=op, **options)
            return
        for run in _runs_of_matrices(parameters, buffer):
            self._allreduce.average_flat_(buffer, list(run), list(run.values()))
        self._has_averaged = True
        if op == dist.ReduceOp.SUM:  # FSDP2 divides by itself in float16 or with a custom factor
            buffer.mul_(self.size())

    @torch.compiler.disable
    def reduce_gradients(
        self, reduce: Callable[..., Any], fsdp_params: list[FSDPParam], *args: Any, **kwargs: Any
    ) -> Any:
        """Run FSDP2's reduction of these parameters' gradients, which calls `all_reduce` unless they accumulate."""
        if has_custom_all_reduce(kwargs):  # The script's code needs the real process group.
            args = tuple(self._replicas if argument is self else argument for argument in args)
            kwargs = {name: self._replicas if argument is self else argument for name, argument in kwargs.items()}
            return reduce(fsdp_params, *args, **kwargs)
        with replaced(_fsdp_collectives, dist=DistributedProxy(all_reduce=partial(self.all_reduce, fsdp_params))):
            return reduce(fsdp_params, *args, **kwargs)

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
