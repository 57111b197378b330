"""Activate decent-opt in a process that is already running, for `decent_opt.enable`.

The command patches the frameworks before the script can use them. Here the script may already have imported functions
by name, initialized its process group, or wrapped its model. Only the last cannot be caught up.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import inspect
import multiprocessing
import os
import sys
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import torch.distributed as dist

from decent_opt._marker import MARKER
from decent_opt._patching import TARGETS, once
from decent_opt.config import DecentConfig, Source
from decent_opt.config.layers import Layer, Layers, Priority, export_layers, process_layers, spell_source
from decent_opt.config.merge import merge, merge_layers
from decent_opt.config.sources import OFF, is_off
from decent_opt.config.switches import Switch, why_off
from decent_opt.errors import ConfigError
from decent_opt.launcher import activation, environment
from decent_opt.launcher.environment import NO_FLAGS, export_flags
from decent_opt.launcher.fork_server import pass_options
from decent_opt.launcher.install import is_installed
from decent_opt.launcher.messages import print_rank0, tell_off
from decent_opt.launcher.process_group import join_ranks
from decent_opt.monitoring.activity import ENABLED, UNDER_LAUNCHER, create_own_marker, is_ray_worker
from decent_opt.monitoring.announcements import say

# The classes whose instances get their method when they are created, as (module, class) -> description.
_WRAPPERS = {
    ("transformers.trainer", "Trainer"): "a Trainer",
    ("torch.nn.parallel", "DistributedDataParallel"): "a DistributedDataParallel model",
    ("torch.distributed.fsdp", "FSDPModule"): "an FSDP2 model",
    ("torch.distributed.fsdp", "FullyShardedDataParallel"): "an FSDP1 model",
    ("megatron.core.distributed", "DistributedDataParallel"): "a Megatron model",
    ("deepspeed", "DeepSpeedEngine"): "a DeepSpeed engine",
    ("deepspeed.runtime.zero", "Init"): "a ZeRO-3 model",
}


def enable_here(config: Source) -> None:
    """Implement `decent_opt.enable`. Nothing has changed if it raises `ConfigError`."""
    own = None if config is None else _as_layer(config)
    if Switch.DISABLE.is_on or own is None:
        if setting := why_off():
            tell_off(setting)
            return
    elif is_off(own.source):
        _switch_off(own.name)
        return
    layers = process_layers()
    if own is not None:  # It replaces the config of an earlier call, which is no conflict.
        layers = [*(layer for layer in layers if layer.priority is not Priority.ENABLE), own]
    layers = environment.portable_layers(layers)
    is_first = not is_installed()
    options = merge_layers(layers)
    if is_first:
        _require_no_wrapper("decent_opt.enable() must be called")
    else:
        _check_change(merge(), options)

    export_flags(NO_FLAGS, options)
    export_layers(layers)
    os.environ.setdefault(ENABLED, "" if is_first else UNDER_LAUNCHER)
    if MARKER not in os.environ:
        _watch_activity()
    if not dist.is_initialized():  # This process may still start the ranks.
        environment.export_bootstrap()
    with updating_imported_names():
        activation.activate()
    _reach_fork_server()
    if is_first and dist.is_initialized():
        join_ranks(is_new_group=False)


def _as_layer(config: Source) -> Layer:
    if isinstance(config, Layers):  # A recipe passes its source under the name that the user knows.
        (named,) = config.items
        return Layer(Priority.ENABLE, named.name, named.source)
    return Layer(Priority.ENABLE, f"decent_opt.enable({spell_source(config)})", config)


def _switch_off(name: str) -> None:
    """Implement `enable("off")`, which like any config of `enable` yields to the command's and to a later one."""
    layers = [layer for layer in process_layers() if layer.priority is not Priority.ENABLE]
    if command := next((layer for layer in layers if layer.priority is Priority.COMMAND), None):
        print_rank0(f"ignoring {name}, in favor of {command.name}")
        enable_here(None)
        return
    if was_installed := is_installed():
        _require_no_wrapper(f"{name} must be called")
    export_layers([*layers, Layer(Priority.ENABLE, name, OFF)])
    with updating_imported_names():
        activation.switch_off()
    if was_installed:  # A fork server may still have the patches.
        _reach_fork_server()
    tell_off(name)


@once
def _reach_fork_server() -> None:
    pass_options(_follow_parent)


def _follow_parent() -> None:
    """Apply the options that a process of the fork server has received from its parent."""
    with updating_imported_names():
        if why_off():
            activation.switch_off()
        else:
            activation.activate()


def _check_change(old: DecentConfig, new: DecentConfig) -> None:
    """Raise `ConfigError` if existing models could end up with a mixture of two methods, or with none."""
    if new == old:
        return
    if not (old.keeps_sharding and new.keeps_sharding):
        _require_no_wrapper("The config of decent_opt.enable() can only change")
    elif (wrapper := _find_live_wrapper()) is not None:  # An earlier trial's DeepSpeed engine outlives `del`.
        print_rank0(f"the new config applies to new models; {wrapper} already exists and may keep the earlier one")


def _require_no_wrapper(rule: str) -> None:
    if (wrapper := _find_live_wrapper()) is not None:
        raise ConfigError(
            f"{rule} before a model is wrapped or sharded and before a Trainer is created, but {wrapper} already "
            "exists. Move the call up, or start a new process."
        )


def _find_live_wrapper() -> str | None:
    if _find_wrapper() is None:
        return None
    gc.collect()  # It may be left over from an earlier trial or notebook cell.
    return _find_wrapper()


def _find_wrapper() -> str | None:
    """Describe an object in this process whose way of communicating is already decided, if there is one."""
    # Only types are inspected, because `isinstance` runs the code of proxies and lazy modules.
    kinds = {id(kind): kind for kind in map(type, gc.get_objects())}.values()
    for (module, name), description in _WRAPPERS.items():
        wrapper = getattr(sys.modules.get(module), name, None)
        if any(wrapper in kind.__mro__ for kind in kinds):
            return description
    # Horovod derives a new class for each optimizer.
    if any(vars(kind).get("__module__") == "horovod.torch.optimizer" for kind in kinds):
        return "an hvd.DistributedOptimizer"
    return None


def _watch_activity() -> None:
    """Arrange for a message at the end if nothing has used decent-opt. In a rank, rank 0 prints it."""
    is_rank = dist.is_initialized() or not os.environ.keys().isdisjoint(("RANK", "HOROVOD_RANK"))
    # These may end without removing a file, and most workers of Ray are not meant to train.
    if is_rank or is_ray_worker() or multiprocessing.parent_process() is not None:
        os.environ[MARKER] = os.devnull
    else:
        atexit.register(_report_if_inactive, Path(create_own_marker()), os.getpid())


def _report_if_inactive(marker: Path, creator: int) -> None:
    if os.getpid() != creator or not marker.exists():  # This is a forked child, or it has become rank 0.
        return
    if "active" not in marker.read_text("ascii").split():
        say(
            "never became active in this process or its children. Workers that it did not start, such as Ray's, must "
            "call decent_opt.enable() themselves."
        )
    marker.unlink()


@contextmanager
def updating_imported_names() -> Iterator[None]:
    """Apply the patches of this context also to global variables, and to the local variables of the callers."""
    before = _patchable_functions()
    yield
    after = {(owner, name): vars(sys.modules[owner])[name] for owner, name in before}  # `sys.exit` reverts to C code.
    changes = {old: after[target] for target, old in before.items() if after[target] is not old}
    if not changes:
        return
    namespaces = [module.__dict__ for module in list(sys.modules.values()) if type(module) is ModuleType]
    # A function that was pickled by value, as Ray's are, has globals that belong to no module.
    namespaces += [item for item in gc.get_referrers(*changes) if type(item) is dict and "__builtins__" in item]
    for namespace in namespaces:
        _update(namespace, namespace.get("__name__"), changes)

    names = {name for (_, name), old in before.items() if old in changes}
    frame = inspect.currentframe()
    while frame is not None:
        # Reading `f_locals` keeps the values alive, so it is limited to the functions that mention a patched name.
        if not names.isdisjoint(frame.f_code.co_names + frame.f_code.co_freevars):
            _update(frame.f_locals, frame.f_globals.get("__name__"), changes)
            if sys.version_info < (3, 13):  # `f_locals` is a copy there.
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
        frame = frame.f_back


def _patchable_functions() -> dict[tuple[str, str], FunctionType]:
    """Return the listed functions of the imported modules. Classes are patched in place, so any name finds them."""
    values = {(owner, name): vars(sys.modules[owner]).get(name) for owner, name in TARGETS if sys.modules.get(owner)}
    return {target: value for target, value in values.items() if isinstance(value, FunctionType)}


def _update(variables: MutableMapping[str, Any], module: object, changes: dict[FunctionType, FunctionType]) -> None:
    package = str(module).partition(".")[0]
    for name, value in list(variables.items()):
        is_patched = type(value) is FunctionType and value in changes
        # As under the command, the function's own package and the patches keep the original.
        if is_patched and package not in ("decent_opt", value.__module__.partition(".")[0]):
            variables[name] = changes[value]
