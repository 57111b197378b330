"""Import what ranks need, once, in the fork server from which they are forked.

A rank would otherwise spend over a second of CPU time on imports at its first step, and several more with a framework.
Our own integrations are left out, because importing them patches the frameworks, and some tests need unpatched ranks.
"""

from __future__ import annotations

import atexit
import gc
import multiprocessing.forkserver
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from inspect import isroutine
from pathlib import Path
from unittest import mock

import pytest

COMMON = [
    "torch.distributed",
    "decent_opt.testing",
    "torch._dynamo",
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed.fsdp",
    "torch.distributed.tensor.debug",
    "decent_opt.exchange.sharded",
    "decent_opt.checkpoint",
    "decent_opt.optim",
]
FRAMEWORKS = [
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.models.llama.modeling_llama",
    "transformers.trainer",  # This also imports Accelerate, peft and datasets.
    "deepspeed",
    "deepspeed.module_inject.auto_ep_config",
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.zero.muon.muon_optimizer",  # Its `torch.compile` imports Inductor and builds Dynamo's tables.
]
_VARIABLE = "FORK_SERVER_MODULES"
_functions_at_fork: list[tuple[object, str, object]] = []
_exit_handlers: list[Callable[[], object]] = []


def start_fork_server(modules: list[str]) -> None:
    """Start the server that all pools of this process will use. It imports the modules in the background."""
    import torch  # The server imports this module too, and must disable the garbage collector first.

    # DeepSpeed queries the CUDA driver on import, and the others may. A process that is forked then cannot use CUDA.
    if torch.backends.cuda.is_built() and torch.cuda.is_available():
        modules = [module for module in modules if module not in FRAMEWORKS]
    multiprocessing.forkserver.set_forkserver_preload([__name__])
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(Path(__file__).parents[2])  # The server does not inherit `sys.path`.
        patch.setenv(_VARIABLE, " ".join(modules))
        multiprocessing.forkserver.ensure_running()


def replaced_functions(rank: int) -> list[str]:
    """Return the names of torch's functions and methods that this rank has replaced since it was forked."""
    return [name for owner, name, function in _functions_at_fork if vars(owner).get(name) is not function]


def restore_exit_handlers() -> None:
    """Register the handlers of decent-opt's preloaded modules again, because multiprocessing clears them in a child."""
    for handler in _exit_handlers:
        atexit.unregister(handler)
        atexit.register(handler)


def _remember_functions() -> None:
    import torch

    modules = (torch, torch.distributed, torch.nn.functional)
    classes = (torch.Tensor, torch.nn.Module, torch.nn.parallel.DistributedDataParallel)
    for owner in (*modules, *classes):
        _functions_at_fork.extend((owner, name, value) for name, value in vars(owner).items() if isroutine(value))


def _preload(modules: list[str]) -> None:
    gc.disable()  # Collections would take a fifth of the time and find almost nothing.
    import_module("tests.helpers.gloo_average").repair_reduce_scatter()
    with mock.patch.object(atexit, "register", wraps=atexit.register) as register:
        for module in modules:
            # An optional package may be missing or broken. The tests that need it report that when they import it.
            with suppress(Exception):
                import_module(module)
    handlers = [call.args[0] for call in register.call_args_list]
    _exit_handlers.extend(one for one in handlers if str(getattr(one, "__module__", "")).startswith("decent_opt"))
    # The first access to this attribute runs the C compiler to probe for libraries, which takes a second.
    with suppress(Exception):
        _ = sys.modules["deepspeed"].ops.__compatible_ops__
    # The first `from_pretrained` compiles the patterns of all architectures.
    with suppress(Exception):
        sys.modules["transformers.conversion_mapping"].get_checkpoint_conversion_mapping("llama")
    _remember_functions()
    gc.freeze()
    gc.enable()


if _VARIABLE in os.environ:  # Only the fork server has it.
    _preload(os.environ.pop(_VARIABLE).split())
