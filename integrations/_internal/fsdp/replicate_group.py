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

from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp._fully_shard import _fsdp_collectives

from decent_opt._patching import replaced
from decent_opt.compression.tiles import Matrix, matrices_of_slice
from decent_opt.errors import DecentError
from decent_opt.exchange.attachment import Attachment
from decent_opt.integrations._internal.deferred_gradients import (
    Defer,
    all_reduce_,
)
from decent_opt.integrations._internal.distributed import DistributedProxy
from decent_opt.integrations._internal.divergence import DivergenceCheck
from decent_opt.integrations._internal.fsdp.collectives import Arguments, has_custom_all_reduce
from decent_opt.integrations._internal.fsdp.private_api import (
    FSDPMeshInfo,
    FSDPParam,
    FSDPParamGroup,
    HSDPMeshInfo,
)
from decent_opt.replica.ddp_ignored import is_ddp_ignored


class QuantizedReplicateGroup:
    """Takes the place of FSDP2's replicate group, of which FSDP2 itself calls only `size`.

    Args:
        groups: The parameter groups that have copies on the ranks of `process_group`.

    Attributes:
        check: Compares the replicas after exchanges, if it is set.
    """

    def __init__(self, groups: Sequence[FSDPParamGroup], process_group: dist.ProcessGroup) -> None:
        self.groups = groups
        self.process_group = process_group
        self.check: DivergenceCheck | None = None
        self._has_averaged = False
        # Changed in place, because a group's parameters share this object and FSDP2 compares it with others.
        self._infos: list[Any] = list({id(group.mesh_info): group.mesh_info for group in groups}.values())
        for info in self._infos:
            if type(info) is FSDPMeshInfo:  # The replicas need an all-reduce even while ours is paused.
                info.__class__ = HSDPMeshInfo
                vars(info)["replicate_process_group"] = process_group

    @property
    def is_hybrid(self) -> bool:
        """Whether there are several replicas, and each is sharded."""
        return self.size() > 1 and any(isinstance(group.mesh_info, FSDPMeshInfo) for group in self.groups)

    def install(self, attachment: Attachment, duplicates: Container[FSDPParam]) -> None:
        """Make FSDP2 all-reduce the gradients through this object, and those of `duplicates` exactly."""
        self._duplicates = duplicates
        self._allreduce = attachment.allreduce
        for info in self._infos:
            attachment.replacements.set(info, replicate_process_group=self)

    def size(self) -> int:
        """Return the number of replicas."""
        return self.process_group.size()

    def all_reduce(
        self,
        parameters: Sequence[FSDPParam],
        defer: Defer | None,
        buffer: Tensor,
        *,
        group: Any,
        op: Any,
        **options: Any,
    ) -> None:
        """Reduce the flat buffer of these parameters' gradient shards, in place and on the current stream."""
        if group is not self:  # A gradient hook may start another reduction inside ours.
            dist.all_reduce(buffer, group=group, op=op, **options)
            return
        runs = _runs_of_matrices(parameters, buffer, self._duplicates)
        # FSDP2 divides by itself in float16 or with a custom factor.
        all_reduce_(self._allreduce, buffer, runs, defer, is_sum=op == dist.ReduceOp.SUM)
        self._has_averaged = True

    def reduce_gradients(self, reduce: Callable[..., Any], defer: Defer | None, arguments: Arguments) -> Any:
        """Run `foreach_reduce`, which calls `all_reduce` unless the gradients accumulate."""
        if has_custom_all_reduce(arguments):  # The script's code needs the real process group.
            return reduce(**arguments | {"all_reduce_group": self.process_group})
        all_reduce = partial(self.all_reduce, arguments["fsdp_params"], defer)
        with replaced(_fsdp_collectives, dist=DistributedProxy(_fsdp_collectives.dist, all_reduce=all_reduce)):
            return reduce(**arguments)

    def end_backward(self) -> None:
        """Record the traffic of a backward pass that has averaged gradients, and compare the replicas."""
        if self._has_averaged:
            self._has_averaged = False
            self._allreduce.end_step()
            if self.check is not None:
                self.check.after_exchange()


def _runs_of_matrices(
    parameters: Sequence[FSDPParam], buffer: Tensor, exact: Container[FSDPParam]
) -> list[dict[Matrix, FSDPParam]]:
    """Locate the gradients in FSDP2's buffer, where each shard is padded to the size of the largest one.

    A parameter that each replica keeps to itself ends a run, so that only padding lies between a run's matrices.
    """
    runs: list[dict[Matrix, FSDPParam]] = [{}]
    offset = 0
    for parameter in parameters:
        # Padding of any dimension but the first lies between the values, so it is sent with them.
        shape = parameter.sharded_size[:1] + parameter.padded_sharded_param_size[1:]
        if parameter in exact:
            shape = torch.Size([shape.numel()])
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
