"""Let the first step of a DDP script apply this rank's own gradients, as it would with `gossip_hook`.

Until that step, the model must remain plain DDP: a script may probe its gradients, copy it, or replace its optimizer.
So DDP averages as usual, and a copy of the local gradients takes the place of their mean just before the update.
With `cpd` and `onebit`, that mean is quantized.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from decent_opt._compile import untraced
from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce
from decent_opt.collectives.state import ExchangeState
from decent_opt.communication.two_levels import connect_two_levels
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.ddp.script_hooks import Hook


class FirstHook:
    """Averages a model's gradients at 4 bits until its first step.

    Only the `Reducer` knows this hook, so the model can still be copied, and accepts another one through `hand_over`.
    """

    def __init__(self, model: DistributedDataParallel, config: DecentConfig) -> None:
        self._config = config
        self._group = model.process_group
        self._allreduce: QuantizedAllReduce | None = None
        self._successor: Hook | None = None
        dist._register_comm_hook(model.reducer, self, FirstHook._run)

    def close(self) -> int:
        """Average exactly from now on, and return the bytes that this rank has sent to other hosts."""
        self._successor = Hook(allreduce_hook, self._group)
        if (allreduce := self._allreduce) is None:
            return 0
        self._allreduce = None
        allreduce.close()
        return sum(allreduce.meter.costs.traffic.sent.values())

    def hand_over(self, model: DistributedDataParallel, hook: Hook) -> None:
        """Stand in for `register_comm_hook`, because a `Reducer` accepts only one hook."""
        assert model.logger is not None
        self.close()
        self._successor = hook
        model.logger._set_comm_hook_name(hook.name)
        model._comm_hooks.append((hook.function, hook.state))

    @untraced
    def _run(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        future: torch.futures.Future[Tensor]
        if self._successor is not None:
            future = self._successor.function(self._successor.state, bucket)
            return future
        if self._allreduce is None:  # Not earlier, because one rank may run the first forward pass alone.
            across, inside = connect_two_levels(self._group, self._config.host_size, self._config.timeout)
            self._allreduce = QuantizedAllReduce(across, intra_node=inside, state=ExchangeState())
        buffer = bucket.buffer()
        self._allreduce.average_([buffer] if buffer.is_sparse else bucket.gradients())
        future = torch.futures.Future(devices=[] if buffer.is_cpu else [buffer.device])
        future.set_result(buffer)
        return future


class FirstGradients:
    """The local gradients of a model's latest backward pass. Nothing here communicates."""

    def __init__(self, module: nn.Module) -> None:
        self.has_backward = False
        self._local: dict[Tensor, Tensor] = {}
        self._norms: list[Tensor] | None = []  # of the means, or None during a backward pass
        trained = (parameter for parameter in module.parameters() if parameter.requires_grad)
        self._hooks = [parameter.register_post_accumulate_grad_hook(self._record) for parameter in trained]

    @contextmanager
    def clipping(self, parameters: Iterable[Tensor], clip: Callable[[list[Tensor]], object]) -> Iterator[None]:
        """Clip the local gradients as the block clips their mean."""
        is_unchanged = self._is_unchanged()
        yield
        if is_unchanged:
            holders = []
            for parameter in filter(self._local.__contains__, parameters):
                holders.append(parameter.detach())
                holders[-1].grad = self._local[parameter]
            clip(holders)
            self._note_means()

    @torch.no_grad()
    def restore(self) -> None:
        """Put the local gradients back, unless the script has changed their mean in another way, such as by a mask."""
        if self._is_unchanged():
            for parameter, local in self._local.items():
                if parameter.grad is not None:
                    parameter.grad.copy_(local)

    def close(self) -> None:
        """Stop recording, and release the memory."""
        self._local.clear()
        while self._hooks:
            self._hooks.pop().remove()

    def _record(self, parameter: Tensor) -> None:
        self.has_backward = True
        if parameter.grad is not None and not parameter.grad.is_sparse:
            self._local[parameter] = parameter.grad.detach().clone()
        if self._norms is not None:
            self._norms = None
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._note_means))  # after DDP's own callback, which writes the means

    def _note_means(self) -> None:
        self._norms = self._current_norms()

    def _is_unchanged(self) -> bool:
        norms = self._current_norms()
        return self._norms is not None and len(norms) == len(self._norms) and all(map(torch.equal, norms, self._norms))

    def _current_norms(self) -> list[Tensor]:
        return [torch.linalg.vector_norm(p.grad.detach()) for p in self._local if p.grad is not None]
