"""Redirect `accelerator.prepare` in a script's own training loop to `integrations.accelerate.prepare`."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from decent_opt._patching import after_import, in_integration, is_in_integration, patch
from decent_opt._private_api import ACCELERATE, ACCELERATE_CPU
from decent_opt.errors import Unsupported
from decent_opt.integrations._internal.fallback import fall_back, leave_plain
from decent_opt.integrations._internal.hugging_face.layout import with_plugin
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.launcher.decision import (
    train_plain,
)
from decent_opt.monitoring.optimizer_steps import trains
from decent_opt.monitoring.process import is_decentralized


def patch_accelerators() -> None:
    """Patch Accelerate so that each prepared model with an optimizer uses decent-opt."""
    after_import("accelerate.state", _connect_cpu_ranks)
    after_import("accelerate.accelerator", _patch_accelerator)


def _connect_cpu_ranks(module: Any) -> None:
    """Make Accelerate connect the ranks on machines without a GPU, where each would otherwise train alone.

    ACCELERATE_USE_CPU has the same effect, but also makes Accelerate ignore DeepSpeed.
    """
    if not hasattr(module.PartialState, "_prepare_backend") and torch.accelerator.is_available():
        return
    try:
        ACCELERATE_CPU.check()
    except Unsupported as error:
        fall_back("A job that does not set ACCELERATE_USE_CPU", error)
        return
    original = module.PartialState._prepare_backend

    @functools.wraps(original)
    def _prepare_backend(self: Any, cpu: bool = False, *args: Any, **kwargs: Any) -> Any:
        return original(self, cpu or not torch.accelerator.is_available(), *args, **kwargs)

    patch("accelerate.state.PartialState", _prepare_backend=_prepare_backend)


def _patch_accelerator(module: Any) -> None:
    # `accelerate_prepare` is imported lazily, because it imports Accelerate, which is still initializing now.
    original_prepare = module.Accelerator.prepare

    @functools.wraps(original_prepare)
    def prepare(self: Any, *objects: Any, device_placement: list[Any] | None = None) -> Any:
        from decent_opt.launcher.accelerate_prepare import prepare_pairs

        if self in script.plain_accelerators:
            leave_plain(*objects)
        if self in script.plain_accelerators or self in script.trainer_accelerators or is_in_integration():
            with in_integration():
                return original_prepare(self, *objects, device_placement=device_placement)
        try:
            pairs = _checked_pairs(self, objects)
        except Unsupported as error:
            models = getattr(self, "_models", ())  # Those of earlier calls.
            train_plain("The Accelerator", error, *models, source=with_plugin(None, self.state.deepspeed_plugin))
            script.plain_accelerators.add(self)
            return prepare(self, *objects, device_placement=device_placement)
        if not pairs:
            return original_prepare(self, *objects, device_placement=device_placement)
        with in_integration():
            return prepare_pairs(self, objects, pairs, device_placement)

    patch("accelerate.accelerator.Accelerator", prepare=prepare)


def _checked_pairs(accelerator: Any, objects: tuple[Any, ...]) -> list[tuple[nn.Module, Optimizer]]:
    """Return the pairs that need a method, or raise `Unsupported` if the accelerator cannot give them one."""
    from decent_opt.integrations._internal.hugging_face.checks import check_backend

    if accelerator.num_processes == 1:
        return []
    ACCELERATE.check(accelerator)
    if pairs := _find_pairs(accelerator, objects):
        check_backend(accelerator)
    return pairs


def _find_pairs(accelerator: Any, objects: tuple[Any, ...]) -> list[tuple[nn.Module, Optimizer]]:
    """Pair each plain optimizer with the models that it trains, which may have been prepared earlier."""
    given = [item for item in objects if isinstance(item, nn.Module)]
    found: list[tuple[nn.Module, Optimizer]] = []
    for optimizer in objects:
        is_ready = is_decentralized(optimizer) or hasattr(optimizer, "_is_accelerate_prepared")
        if type(optimizer).__name__ == "DummyOptim":  # It stands for the optimizer in DeepSpeed's config.
            found += [(model, optimizer) for model in given[:1]]
        elif isinstance(optimizer, Optimizer) and not is_ready:
            models = [model for model in given if trains(optimizer, model)]
            models = models or [model for model in accelerator._models if trains(optimizer, model)]
            found += [(model, optimizer) for model in models]
    return found
