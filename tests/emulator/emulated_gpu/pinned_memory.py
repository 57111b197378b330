"""Report the host's accesses to pinned memory that no operator makes. `src/operators.h` reports the others."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import wraps
from typing import Any

import torch.distributed as dist
from torch import Tensor

from emulated_gpu.build import native

_messages: weakref.WeakKeyDictionary[dist.Work, tuple[str, list[Tensor], list[Tensor]]] = weakref.WeakKeyDictionary()


def install() -> None:
    # C kernels get their memory from `data_ptr`, and pickling calls `__reduce_ex__`.
    for name in ("tolist", "numpy", "data_ptr", "__reduce_ex__"):
        setattr(Tensor, name, _as_read(getattr(Tensor, name)))
    for name in ("send", "recv"):
        setattr(dist.ProcessGroup, name, _remembering(name, getattr(dist.ProcessGroup, name)))
    dist.Work.wait = _checking(dist.Work.wait)


def _as_read(method: Callable[..., Any]) -> Callable[..., Any]:
    module = native()

    @wraps(method)
    def read(tensor: Tensor, *arguments: Any, **options: Any) -> Any:
        if module.is_pinned(tensor):
            module.access_from_host(method.__name__, [tensor], [])
        return method(tensor, *arguments, **options)

    return read


def _remembering(name: str, post: Callable[..., dist.Work]) -> Callable[..., dist.Work]:
    def remember(group: dist.ProcessGroup, tensors: list[Tensor], *arguments: Any) -> dist.Work:
        work = post(group, tensors, *arguments)
        if native().is_pinned(tensors[0]):
            _messages[work] = (name, tensors, []) if name == "send" else (name, [], tensors)
        return work

    return remember


def _checking(wait: Callable[..., bool]) -> Callable[..., bool]:
    """Check a message again when it is waited for, because gloo may access its buffer at any time until then."""

    def check(work: dist.Work, *arguments: Any, **options: Any) -> bool:
        if access := _messages.pop(work, None):
            native().access_from_host(*access)
        return wait(work, *arguments, **options)

    return check
