"""Install the patches in this process and in the processes that it spawns."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch.multiprocessing

from decent_opt.integrations._internal.autopatch.accelerators import watch_accelerators
from decent_opt.integrations._internal.autopatch.activity import watch_own_use
from decent_opt.integrations._internal.autopatch.ddp_scripts import watch_ddp
from decent_opt.integrations._internal.autopatch.deepspeed_scripts import watch_deepspeed
from decent_opt.integrations._internal.autopatch.fsdp_scripts import watch_fsdp
from decent_opt.integrations._internal.autopatch.loops import watch_local_steps, watch_loops
from decent_opt.integrations._internal.autopatch.options import launcher_options, uses_allreduce
from decent_opt.integrations._internal.autopatch.process_group import watch_process_group
from decent_opt.integrations._internal.autopatch.trainers import watch_trainers
from decent_opt.integrations._internal.hugging_face.sharding import prepare_for_sharding


def switch_on() -> None:
    """Make every Trainer, Accelerator and distributed model in this process use decent-opt. Idempotent."""
    _install()
    if not uses_allreduce():
        watch_local_steps()


@functools.cache
def _install() -> None:
    """Install the patches that all methods need. They read the options when they are used."""
    watch_own_use()
    watch_process_group()
    watch_trainers()
    watch_accelerators()
    prepare_for_sharding(launcher_options)
    watch_ddp()
    watch_loops()
    watch_fsdp(launcher_options)
    watch_deepspeed(launcher_options)
    _watch_spawn()


def _watch_spawn() -> None:
    """Activate decent-opt in spawned processes even if a script calls `switch_on` itself, without the launcher."""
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
