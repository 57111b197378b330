"""Install the patches in this process and in the processes that it spawns."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch.multiprocessing

from decent_opt.integrations._internal.autopatch.accelerators import watch_accelerators
from decent_opt.integrations._internal.autopatch.averaging import watch_meetings
from decent_opt.integrations._internal.autopatch.loops import watch_loops
from decent_opt.integrations._internal.autopatch.trainers import watch_trainers


@functools.cache
def switch_on() -> None:
    """Enable decentralized training for every Trainer, Accelerator and DDP model in this process."""
    watch_trainers()
    watch_accelerators()
    watch_loops()
    watch_meetings()
    spawn = torch.multiprocessing.spawn

    @functools.wraps(spawn)
    def spawn_switched_on(fn: Callable[..., object], *args: Any, **kwargs: Any) -> Any:
        return spawn(_SwitchedOn(fn), *args, **kwargs)

    torch.multiprocessing.spawn = spawn_switched_on


class _SwitchedOn:
    """A picklable wrapper that calls `switch_on` in a spawned process before running the script's function."""

    def __init__(self, fn: Callable[..., object]) -> None:
        self.fn = fn

    def __call__(self, *args: Any) -> None:
        switch_on()
        self.fn(*args)
