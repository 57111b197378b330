"""Turn decent-opt on or off in a process, according to the variables of `environment.py`."""

from __future__ import annotations

import os

import torch.distributed as dist

from decent_opt._patching import revert_patches
from decent_opt.communication import network_interface
from decent_opt.config import VARIABLE
from decent_opt.config.layers import export_layers, process_layers
from decent_opt.config.switches import Switch, why_off
from decent_opt.integrations._internal.deepspeed.config_guard import refuse_unread_blocks
from decent_opt.launcher.environment import INTERFACE
from decent_opt.launcher.install import apply_patches, is_installed
from decent_opt.launcher.messages import tell_off
from decent_opt.launcher.slurm import offer_variables
from decent_opt.monitoring.activity import is_ray_worker, mark_active


def activate() -> None:
    """Apply the launcher's options in this process, and install the patches, unless decent-opt is turned off."""
    if setting := why_off():  # A job script may have set it after the launcher started.
        tell_off(setting)
        mark_active()
        return
    if VARIABLE not in os.environ:  # DeepSpeed does not forward it to other hosts.
        export_layers(process_layers())
    if INTERFACE in os.environ:
        os.environ.setdefault(network_interface.VARIABLE, os.environ[INTERFACE])  # A host's own setting wins.
    if not (dist.is_initialized() or is_ray_worker()):  # Otherwise Slurm's tasks need not be the ranks.
        offer_variables()
    apply_patches()


def turn_off(setting: str) -> None:
    """Turn decent-opt off in this process and its children, and name the setting that asks for it."""
    tell_off(setting)
    Switch.DISABLE.export()
    switch_off()


def switch_off() -> None:
    """Undo `activate`, if an enclosing launcher or an earlier `enable` has called it."""
    mark_active()
    if is_installed():
        revert_patches()
        refuse_unread_blocks()
