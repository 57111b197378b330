"""Let the first step of a DDP script apply this rank's own gradients, as it would with `gossip_hook`.

Until that step, the model must remain plain DDP: a script may probe its gradients, copy it, or replace its optimizer.
So DDP averages as usual, and a copy of the local gradients takes the place of their mean just before the update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn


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
