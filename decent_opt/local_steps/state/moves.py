"""Follow parameters that a script moves or casts between two steps, as with `model.cpu()` or `model.half()`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from decent_opt.replica.initial_sync import parameters_of


class Alias(nn.Parameter):
    """A parameter that stands for another tensor, and shares its memory."""

    def follow(self) -> None:
        """Share the other tensor's present memory, which `Module.to` replaces."""
        raise NotImplementedError


def follow_aliases(optimizer: torch.optim.Optimizer) -> None:
    """Make the optimizer's aliases refer to the model's present weights."""
    for parameter in parameters_of(optimizer):
        if isinstance(parameter, Alias):
            parameter.follow()


class Placement:
    """The devices and dtypes that an optimizer's parameters had at the last call of `record`."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._is_restored = False
        self.record()

    def record(self) -> None:
        """Note where the parameters are now."""
        self._places = [(p, p.device, p.dtype) for p in parameters_of(self._optimizer)]

    def follow(self) -> None:
        """Run `follow_aliases`, unless that would undo `restored`."""
        if not self._is_restored:
            follow_aliases(self._optimizer)

    @contextmanager
    def restored(self, buffers: Iterable[Tensor]) -> Iterator[None]:
        """Undo moves and narrowing casts inside the block, and keep the values that it writes.

        The method's state has stayed behind. The device also selects a collective's backend, and only some ranks may
        have moved their model.
        """
        self.follow()
        places = [(p, device, dtype) for p, device, dtype in self._places if (p.device, p.dtype) != (device, dtype)]
        origins = {p.device: device for p, device, _ in places if p.device != device}
        places += [(buffer, origins[buffer.device], buffer.dtype) for buffer in buffers if buffer.device in origins]
        moved = [(tensor, tensor.data) for tensor, _, _ in places]
        was_restored = self._is_restored
        self._is_restored = True
        try:
            for tensor, device, dtype in places:
                tensor.data = tensor.data.to(device, max(tensor.dtype, dtype, key=lambda kind: kind.itemsize))
            yield
        finally:
            self._is_restored = was_restored
            for tensor, data in moved:
                tensor.data = data.copy_(tensor.data)
