"""Learn of each parameter's new gradient, and of the end of the backward pass, without a wrapper around the model.

A parameter has at most one such hook, so that two optimizers of a model never both average its gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol
from weakref import ref

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

_handles = WeakIdKeyDictionary()


class GradientListener(Protocol):
    """An object that is told of each parameter's new gradient."""

    def note_gradient(self, parameter: Tensor) -> None: ...


def weak_hook(listener: GradientListener) -> Callable[[Tensor], None]:
    """Return a hook that holds the listener weakly. The garbage collector cannot free a cycle through a hook."""
    return partial(_note_gradient, ref(listener))


def add_hook(parameter: Tensor, hook: Callable[[Tensor], None]) -> RemovableHandle | None:
    """Call `hook` whenever a gradient was accumulated. Return None for a tensor that cannot have one."""
    if (
        not parameter.is_leaf
        or parameter.is_inference()
        or not (parameter.is_floating_point() or parameter.is_complex())
    ):
        return None
    remove_hooks([parameter])
    requires_grad = parameter.requires_grad
    parameter.requires_grad = True  # torch rejects hooks on a frozen parameter, which may be unfrozen later.
    handle: RemovableHandle = parameter.register_post_accumulate_grad_hook(hook)
    parameter.requires_grad = requires_grad
    _handles[parameter] = handle
    return handle


def hook_of(parameter: Tensor) -> RemovableHandle | None:
    """Return the parameter's present hook."""
    handle: RemovableHandle | None = _handles.get(parameter)
    return handle


def remove_hooks(parameters: Iterable[Tensor]) -> None:
    """Remove the hooks of these parameters, whoever has added them."""
    for parameter in parameters:
        if (handle := _handles.pop(parameter, None)) is not None:
            handle.remove()


def after_backward(callback: Callable[[], None]) -> None:
    """From a hook, have a function called at the end of the script's `backward()`, after DDP's own callback."""
    queue = torch.autograd.Variable._execution_engine.queue_callback

    def end_pass() -> None:
        node: Any = torch._C._current_autograd_node()
        if node is None:
            queue(callback)
            return

        # Reentrant checkpointing has run this pass inside a node of another one.
        def leave_node(*_: object) -> None:
            handle.remove()
            after_backward(callback)

        handle = node.register_hook(leave_node)

    queue(end_pass)


def _note_gradient(reference: ref[GradientListener], parameter: Tensor) -> None:
    if (listener := reference()) is not None:
        listener.note_gradient(parameter)
