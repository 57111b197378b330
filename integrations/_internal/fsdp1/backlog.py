"""Keep the backward pass from running far ahead of its reduce-scatters.

Plain FSDP1 gathers and reduces on one communicator, so a slow reduce-scatter delays the next all-gather and thereby the
backward pass. Ours have separate ones. Without a limit, the unsharded gradients of all units would queue in GPU memory.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import torch


class Backlog:
    """The two latest reduce-scatters of a model."""

    def __init__(self) -> None:
        self._events: deque[Any] = deque(maxlen=2)

    def add(self, device: torch.device) -> None:
        """Mark the end of a reduce-scatter on the current stream."""
        self._events.append(torch.get_device_module(device).current_stream(device).record_event())

    def wait(self, device: torch.device) -> None:
        """Order the current stream after all of them but the latest, which keeps the network busy meanwhile."""
        if len(self._events) > 1:
            torch.get_device_module(device).current_stream(device).wait_event(self._events.popleft())
