"""Copies between an accelerator and the host on a CUDA stream of their own, so that neither waits for the other."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import cache

import torch
from torch import Tensor


class HostCopy:
    """The present values of a tensor, copied for the host to read later."""

    def __init__(self, tensor: Tensor) -> None:
        self._ready: torch.cuda.Event | None = None
        if tensor.device.type != "cuda":
            self._tensor = tensor.to("cpu")
            return
        self._tensor, stream = host_buffer(tensor), copies(tensor.device)
        stream.wait_stream(torch.cuda.current_stream(tensor.device))
        with torch.cuda.stream(stream):
            self._tensor.copy_(tensor, non_blocking=True)
            tensor.record_stream(stream)
            self._ready = stream.record_event(torch.cuda.Event(blocking=True))  # blocking: a thread that waits sleeps

    def read(self) -> Tensor:
        """Wait for the copy, but not for what the device was given since, and return it."""
        if self._ready is not None:
            self._ready.synchronize()
        return self._tensor


@cache
def copies(device: torch.device) -> torch.cuda.Stream:
    """The stream for copies."""
    return torch.cuda.Stream(device)


def copying(device: torch.device) -> AbstractContextManager[object]:
    """Inside the block this thread uses the stream for copies: if it waits for the device, it waits for them alone."""
    return torch.cuda.stream(copies(device)) if device.type == "cuda" else nullcontext()


def host_buffer(like: Tensor) -> Tensor:
    """Host memory for a copy. It is pinned, since other copies would make the host wait."""
    return torch.empty(like.shape, dtype=like.dtype, device="cpu", pin_memory=like.device.type == "cuda")


def to_device(source: Tensor, target: Tensor) -> None:
    """Copy from a `host_buffer`. Call `wait_for_copies` before the target is read."""
    if target.device.type != "cuda":
        target.copy_(source)
        return
    with torch.cuda.stream(copies(target.device)):
        target.copy_(source, non_blocking=True)
        target.record_stream(copies(target.device))


def wait_for_copies(device: torch.device) -> None:
    """Have the device finish the copies before it begins what it is given from here on; the host does not wait."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).wait_stream(copies(device))
