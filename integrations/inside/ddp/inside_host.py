"""A DistributedDataParallel that was made for all ranks averages gradients inside a host only."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from decent_opt.integrations.inside.ddp.silence import refuse_join


def average_inside(ddp: DistributedDataParallel, inside: dist.ProcessGroup) -> None:
    """Call it between two steps. Buffers are left to the rounds, so one rank may still evaluate alone."""
    # The reducer's group alone: a DDP whose own is not the world cannot be copied.
    ddp.reducer._update_process_group(inside)
    ddp.broadcast_buffers = False
    refuse_join(ddp)


def settle_buckets(ddp: Any) -> None:
    """Have DDP cut its buckets now, by a backward pass of zeros; collective inside the host.

    It would do so after its first step. The first step of a resumed run would then add up three or more gradients in
    another order than the run that went on.
    """
    if ddp.find_unused_parameters or ddp.static_graph:
        return  # the first keeps its buckets, and the second would take this pass for the graph
    parameters = [p for p in ddp.parameters() if p.requires_grad]
    gradients = [p.grad for p in parameters]
    ddp.reducer.prepare_for_backward([])
    for parameter in reversed(parameters):
        parameter.grad = None
        parameter.backward(torch.zeros_like(parameter))
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    ddp.reducer._rebuild_buckets()


def misses_gradients(ddp: DistributedDataParallel) -> bool:
    """Has the last backward pass left out parameters that DDP waits for? Its next forward pass would raise."""
    try:
        ddp.reducer._check_reducer_finalized()
    except RuntimeError:
        return True
    return False
