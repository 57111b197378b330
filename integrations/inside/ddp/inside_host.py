"""A DistributedDataParallel that was made for all ranks averages gradients inside a host only."""

from __future__ import annotations

from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from decent_opt._compile import untraced
from decent_opt.integrations.inside.ddp.host_choice import JOIN, refuse
from decent_opt.state.checksums import checksums
from decent_opt.worker.local_step import is_state_probe
from decent_opt.worker.worker import Rounds

FIRST_STEPS, EVERY = 3, 100  # more than one at first: a run often begins with a learning rate of 0


def average_inside(ddp: DistributedDataParallel, inside: dist.ProcessGroup) -> None:
    """Call it between two steps. Buffers are left to the rounds, so one rank may still evaluate alone."""
    # The reducer's group alone: a DDP whose own is not the world cannot be copied.
    ddp.reducer._update_process_group(inside)
    ddp.broadcast_buffers = False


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


class DriftGuard:
    """Raises on every rank if the ranks of any host differ in parameters or gradients, and refuses DDP's `join`.

    They compare checksums before the first steps, again when a parameter is trained for the first time (DDP averages
    only those that were trained when it was made), and then seldom, since it waits for the accelerator and all hosts.
    """

    def __init__(self, ddp: DistributedDataParallel, rounds: Rounds) -> None:
        self._ddp, self._rounds = ddp, rounds
        self._seen, self._steps = set[int](), 0
        ddp.join_hook = partial(_refuse_join, rounds.config.host_size)  # type: ignore[method-assign]

    @untraced
    def before_step(self) -> None:
        """Collective, but for a step that only makes state."""
        if is_state_probe(self._rounds.optimizer, None):
            return
        trained = {name: p for name, p in self._ddp.module.named_parameters() if p.requires_grad}
        self._steps = self._steps + 1 if self._seen.issuperset(map(id, trained.values())) else 0
        self._seen.update(map(id, trained.values()))
        if self._steps >= FIRST_STEPS and self._steps % EVERY:
            return
        self._ddp.reducer._check_reducer_finalized()  # DDP's own error about unused parameters says more than ours
        trained |= {f"the gradient of {name}": p.grad for name, p in trained.items() if p.grad is not None}
        own = checksums({name: tensor.detach() for name, tensor in trained.items()})
        across, inside = self._rounds.transports
        first, *others = cast("list[dict[str, int]]", inside.gather(own))
        differ = (name for other in others for name in first | other if first.get(name) != other.get(name))
        for name in filter(None, across.gather(next(differ, None))):
            causes = "unfrozen after DDP was made, computed without DDP, or changed or loaded by each rank"
            refuse(self._rounds.config.host_size, f"the ranks of a host differ in {name} ({causes})")


def _refuse_join(size: object, **_: object) -> None:
    refuse(size, JOIN)
