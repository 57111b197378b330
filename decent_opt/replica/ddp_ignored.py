"""Worker-local tensors, such as a worker's own expert, which are never broadcast, mixed, averaged or compared.

DistributedDataParallel reads the names of such tensors from an attribute of the model and marks the tensors
themselves. This module honors both the names and the marks.
"""

from __future__ import annotations

from itertools import chain

from torch import Tensor, nn

_NAMES = "_ddp_params_and_buffers_to_ignore"
_MARK = "_ddp_ignored"


def is_ddp_ignored(tensor: Tensor) -> bool:
    """Return whether a tensor is marked as worker-local."""
    return bool(getattr(tensor, _MARK, False))


def leave_alone(tensor: Tensor) -> None:
    """Mark a tensor as worker-local."""
    setattr(tensor, _MARK, True)


def ddp_ignored_tensors(model: nn.Module | None) -> list[Tensor]:
    """Return a model's worker-local parameters and buffers, marking those that the model lists only by name."""
    if model is None:
        return []
    names = set(getattr(model, _NAMES, ()))
    found = list[Tensor]()
    for name, tensor in chain(model.named_parameters(), model.named_buffers()):
        if name in names:
            leave_alone(tensor)
        if is_ddp_ignored(tensor):
            found.append(tensor)
    return found


def trained_parameters(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters whose gradients are averaged, by name."""
    ddp_ignored_tensors(model)  # marks those that the model lists only by name
    return {name: p for name, p in model.named_parameters() if p.requires_grad and not is_ddp_ignored(p)}
