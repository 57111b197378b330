"""Overlap a piece of work with what the current stream does next, by running it on a stream of its own."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import torch


class SideWork:
    """Launches work that follows everything on the current stream so far. On the CPU, it runs at once.

    The caller must `wait` before it uses the work's memory again or lets it be freed. That costs less than
    `record_stream`, with which the allocator piles up blocks while the host is ahead of the device.

    Args:
        purpose: Names the stream. Work with the same purpose runs in order.
    """

    def __init__(self, purpose: str, device: torch.device, work: Callable[[], object]) -> None:
        self._device = device
        self._work: object = work  # keeps its tensors alive
        self._done: Any = None
        if device.type == "cpu":
            work()
            return
        accelerator = torch.get_device_module(device)
        stream = _stream(purpose, device)
        stream.wait_stream(accelerator.current_stream(device))
        with accelerator.stream(stream):
            work()
        self._done = stream.record_event()

    def wait(self) -> None:
        """Order the current stream after the work, without blocking the host."""
        if self._done is not None:
            torch.get_device_module(self._device).current_stream(self._device).wait_event(self._done)
        self._work = None


@cache
def _stream(purpose: str, device: torch.device) -> Any:
    return torch.get_device_module(device).Stream(device, priority=-1)  # Other ranks wait for this work.
