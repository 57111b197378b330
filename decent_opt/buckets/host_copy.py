"""Asynchronous copies between an accelerator and the host, on a dedicated CUDA stream."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import cache

import torch
from torch import Tensor


class HostCopy:
    """An asynchronous copy of a tensor's current values, which the host reads later.

    A CPU tensor is not copied.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._ready: torch.cuda.Event | None = None
        if tensor.device.type != "cuda":
            self._tensor = tensor.to("cpu")
            return
        self._tensor = host_buffer(tensor)
        stream = copies(tensor.device)
        stream.wait_stream(torch.cuda.current_stream(tensor.device))
        with torch.cuda.stream(stream):
            self._tensor.copy_(tensor, non_blocking=True)
            tensor.record_stream(stream)
            self._ready = stream.record_event(torch.cuda.Event(blocking=True))  # a waiting thread sleeps, not spins

    def read(self) -> Tensor:
        """Wait for the copy and return it. Device work that was queued after the copy is not waited for."""
        if self._ready is not None:
            self._ready.synchronize()
        return self._tensor


@cache
def copies(device: torch.device) -> torch.cuda.Stream:
    """Return the device's copy stream."""
    return torch.cuda.Stream(device)


def copying(device: torch.device) -> AbstractContextManager[object]:
    """Return a context manager that makes the copy stream current in this thread.

    A device sync inside the block then waits only for the copies.
    """
    return torch.cuda.stream(copies(device)) if device.type == "cuda" else nullcontext()


def host_buffer(like: Tensor) -> Tensor:
    """Allocate a host buffer for a copy of a tensor. It is pinned for CUDA, since pageable copies block the host."""
    return torch.empty(like.shape, dtype=like.dtype, device="cpu", pin_memory=like.device.type == "cuda")


def to_device(source: Tensor, target: Tensor) -> None:
    """Copy a `host_buffer` to the device. Call `wait_for_copies` before reading the target."""
    if target.device.type != "cuda":
        target.copy_(source)
        return
    with torch.cuda.stream(copies(target.device)):
        target.copy_(source, non_blocking=True)
        target.record_stream(copies(target.device))


def wait_for_copies(device: torch.device) -> None:
    """Make the current stream wait for the copy stream, without blocking the host."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).wait_stream(copies(device))
