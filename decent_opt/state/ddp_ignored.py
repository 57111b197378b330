"""Tensors that each worker has for itself, such as its own expert: never broadcast, mixed, averaged or compared.

DistributedDataParallel finds their names in an attribute of the model, and marks the tensors. Both count here, too.
"""

from __future__ import annotations

from itertools import chain

from torch import Tensor, nn

_NAMES = "_ddp_params_and_buffers_to_ignore"
_MARK = "_ddp_ignored"


def is_ddp_ignored(tensor: Tensor) -> bool:
    """Does each worker have its own?"""
    return bool(getattr(tensor, _MARK, False))


def leave_alone(tensor: Tensor) -> None:
    """Mark it: each worker has its own."""
    setattr(tensor, _MARK, True)


def ddp_ignored_tensors(model: nn.Module | None) -> list[Tensor]:
    """The parameters and buffers of a model that each worker has for itself; those that it names are marked."""
    if model is None:
        return []
    names, found = set(getattr(model, _NAMES, ())), list[Tensor]()
    for name, tensor in chain(model.named_parameters(), model.named_buffers()):
        if name in names:
            leave_alone(tensor)
        if is_ddp_ignored(tensor):
            found.append(tensor)
    return found
