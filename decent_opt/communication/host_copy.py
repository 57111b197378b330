"""Asynchronous copies between an accelerator and the host, on two dedicated CUDA streams.

The download stream waits for the training stream, which may be a whole step behind the host. Work on messages that
have arrived must not queue behind such a wait, so it has the upload stream. Both have a high priority, since peers wait
for their results.
"""

from __future__ import annotations

import ctypes
from contextlib import suppress
from functools import cache

import torch
from torch import Tensor

from decent_opt._pinned import host_empty

_HIGH_PRIORITY = -1


class HostCopy:
    """An asynchronous copy of a tensor's current values, which the host reads later. A CPU tensor is not copied.

    Args:
        in_order: Whether to copy on the current stream, so that any later wait for that stream completes the copy.
    """

    def __init__(self, tensor: Tensor, in_order: bool = False) -> None:
        self._ready: torch.cuda.Event | None = None
        if tensor.device.type != "cuda":
            self._tensor = tensor.to("cpu")
            return
        self._tensor = host_buffer(tensor)
        stream = torch.cuda.current_stream(tensor.device)
        if not in_order:
            copies(tensor.device).wait_stream(stream)
            stream = copies(tensor.device)
        with torch.cuda.stream(stream):
            self._tensor.copy_(tensor, non_blocking=True)
            tensor.record_stream(stream)
            self._ready = _record_event(stream)

    def is_ready(self) -> bool:
        """Return whether `read` would not wait."""
        return self._ready is None or self._ready.query()

    def read(self) -> Tensor:
        """Wait for the copy and return it. Device work that was queued after the copy is not waited for."""
        if self._ready is not None:
            self._ready.synchronize()
        return self._tensor


@cache
def copies(device: torch.device) -> torch.cuda.Stream:
    """Return the device's download stream."""
    return torch.cuda.Stream(device, priority=_HIGH_PRIORITY)


@cache
def uploads(device: torch.device) -> torch.cuda.Stream:
    """Return the device's upload stream. It waits for no other stream: read a `HostCopy` first to order it."""
    return torch.cuda.Stream(device, priority=_HIGH_PRIORITY)


def host_buffer(like: Tensor) -> Tensor:
    """Allocate a host buffer for a copy of a tensor."""
    return host_empty(like.shape, like.dtype, like.device)


def to_device(source: Tensor, target: Tensor) -> None:
    """Copy a `host_buffer` to the device. Call `wait_for_copies` before reading the target."""
    if target.device.type != "cuda":
        target.copy_(source)
        return
    with torch.cuda.stream(uploads(target.device)):
        target.copy_(source, non_blocking=True)
        target.record_stream(uploads(target.device))


def wait_for_copies(device: torch.device) -> None:
    """Make the current stream wait for the upload stream, without blocking the host."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).wait_stream(uploads(device))


def return_freed_memory() -> None:
    """Give freed host memory back to the system. glibc would keep most blocks below 32 MiB resident."""
    with suppress(AttributeError):  # another C library
        ctypes.pythonapi.malloc_trim(0)


def _record_event(stream: torch.cuda.Stream) -> torch.cuda.Event:
    event: torch.cuda.Event = stream.record_event(torch.cuda.Event(blocking=True))  # a waiting thread sleeps, not spins
    return event
