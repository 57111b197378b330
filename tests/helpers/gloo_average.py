"""In torch 2.8, gloo's reduce-scatter sums when it should average, so plain FSDP2 on CPUs would be no reference."""

from functools import wraps

import torch
import torch.distributed as dist


def repair_reduce_scatter():
    """Make it average, as NCCL and later versions of gloo do."""
    if torch.__version__ >= "2.9":
        return
    original = dist.reduce_scatter_tensor

    @wraps(original)
    def reduce_scatter_tensor(output, input, op=dist.ReduceOp.SUM, group=None, async_op=False):
        if op != dist.ReduceOp.AVG or not input.is_cpu:
            return original(output, input, op, group, async_op)
        return original(output, input / dist.get_world_size(group), dist.ReduceOp.SUM, group, async_op)

    dist.reduce_scatter_tensor = reduce_scatter_tensor
