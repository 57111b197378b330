"""Measure what training leaves free on a GPU that shares the host's memory, such as GB10 or Strix Halo.

There, a cache competes with the activations, the gradients and the optimizer's state. None of them exists when the
cache would be filled, and no estimate covers every model and optimizer. The first step creates the optimizer's state,
and the second is the first that has activations beside it. So the peak is known after the second update.
"""

from __future__ import annotations

from weakref import WeakSet

import torch

from decent_opt._compile import untraced
from decent_opt._patching import once
from decent_opt.monitoring import optimizer_events


def integrated_gpu() -> torch.device | None:
    """Return this process's GPU if it shares the host's memory."""
    if not torch.cuda.is_initialized():
        return None
    device = torch.device("cuda", torch.cuda.current_device())
    return device if torch.cuda.get_device_properties(device).is_integrated else None


def bytes_left_at_peak(device: torch.device, host_bytes: int, ranks: int) -> int:
    """Return what stays free for all ranks when each is at its peak so far, given the host's available memory now."""
    reserved = torch.cuda.memory_reserved(device)
    # The GPU may be allowed only a part of the memory. `mem_get_info` would count the page cache as used.
    gpu_bytes: int = torch.cuda.get_device_properties(device).total_memory - ranks * reserved
    return min(host_bytes, gpu_bytes) - ranks * (torch.cuda.max_memory_reserved(device) - reserved)


class FirstSteps:
    """Waits for an optimizer's update, then for a pass of one model, and then for another update.

    Updates alone would not do, because a step may have several. Steps would not, because a loss scaler skips the first
    updates, and a reference model takes none.

    Attributes:
        are_over: Whether all three have happened. Ranks may differ.
    """

    def __init__(self) -> None:
        self.are_over = False
        self._has_updated = False
        self._has_passed = False
        _follow_updates()
        _waiting.add(self)

    def note_pass(self) -> None:
        """Note a forward or backward pass of the model."""
        self._has_passed = self._has_updated

    def note_update(self) -> None:
        """Note an update by any optimizer."""
        self._has_updated = True
        self.are_over = self._has_passed


_waiting: WeakSet[FirstSteps] = WeakSet()


@once
def _follow_updates() -> None:
    optimizer_events.subscribe("after_step", optimizer_events.Order.MONITORING, _note_update)


@untraced
def _note_update(_: object) -> None:
    for steps in list(_waiting):
        steps.note_update()
