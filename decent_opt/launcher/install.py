"""Install the patches in this process and in the processes that it spawns."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch.multiprocessing

from decent_opt._patching import after_import, has_run, on_revert, once, patch
from decent_opt.integrations._internal.deepspeed.config_guard import refuse_unread_blocks
from decent_opt.integrations._internal.hugging_face.sharding import prepare_for_sharding
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.launcher import (
    ddp_scripts,
    fsdp1_scripts,
    fsdp_scripts,
    horovod_scripts,
    megatron_scripts,
)
from decent_opt.launcher.accelerators import patch_accelerators
from decent_opt.launcher.decision import (
    install_decisions,
)
from decent_opt.launcher.exports import patch_exports
from decent_opt.launcher.optimizers import patch_loops
from decent_opt.launcher.process_group import patch_process_group
from decent_opt.launcher.ray_workers import adapt_ray_worker
from decent_opt.launcher.trainers import patch_trainers
from decent_opt.monitoring.activity import is_ray_worker


def _patch_deepspeed(module: Any) -> None:
    from decent_opt.launcher import deepspeed_scripts  # Other jobs need none of its imports.

    deepspeed_scripts.patch_deepspeed(module)


# For each engine's module, the patch that attaches its adapter to the models that a script builds with it.
ENGINES: dict[str, Callable[[Any], None]] = {
    "torch.nn.parallel": ddp_scripts.patch_ddp,  # DDPAdapter
    "torch.distributed.fsdp": fsdp_scripts.patch_fully_shard,  # FSDP2Adapter
    fsdp_scripts.REPLICATE_MODULE: fsdp_scripts.patch_replicate,  # FSDP2Adapter
    fsdp1_scripts.MODULE: fsdp1_scripts.patch_fsdp1,  # FSDP1Adapter
    "deepspeed": _patch_deepspeed,  # ZeROAdapter
    megatron_scripts.MODULE: megatron_scripts.patch_megatron,  # MegatronAdapter
    "horovod.torch": horovod_scripts.patch_horovod,  # Horovod wraps optimizers, and has a transport of its own.
}


def apply_patches() -> None:
    """Make every Trainer, Accelerator and distributed model in this process use decent-opt. Idempotent."""
    _install()


def is_installed() -> bool:
    """Return whether this process has the launcher's patches."""
    return has_run(_install)


@once
def _install() -> None:
    """Install the patches that all methods need. They read the options when they are used."""
    on_revert(script.reset)
    refuse_unread_blocks()
    patch_process_group()
    patch_trainers()
    patch_accelerators()
    patch_loops()
    patch_exports()
    if is_ray_worker():
        adapt_ray_worker()
    install_decisions()
    for module, patch_engine in ENGINES.items():
        after_import(module, patch_engine)
    prepare_for_sharding()  # Last, so that `zero.Init` follows an existing config's block.
    _patch_spawn()


def _patch_spawn() -> None:
    """Activate decent-opt in spawned processes even if they do not inherit the launcher's PYTHONPATH."""
    spawn = torch.multiprocessing.spawn

    @functools.wraps(spawn)
    def spawn_with_patches(fn: Callable[..., object], *args: Any, **kwargs: Any) -> Any:
        return spawn(_WithPatches(fn), *args, **kwargs)

    patch("torch.multiprocessing", spawn=spawn_with_patches)


class _WithPatches:
    """A picklable wrapper that calls `apply_patches` in a spawned process before running the script's function."""

    def __init__(self, fn: Callable[..., object]) -> None:
        self.fn = fn

    def __call__(self, *args: Any) -> None:
        apply_patches()
        self.fn(*args)
