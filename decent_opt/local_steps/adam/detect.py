"""Recognize Adam-like optimizers."""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

import torch

from decent_opt.config import DecentConfig
from decent_opt.local_steps.adam.find_moments import has_betas
from decent_opt.replica.known_updates import stepping_optimizer


@runtime_checkable
class LearnsFromAverages(Protocol):
    """A base optimizer that learns statistics from averaged gradients for later use, such as `WarmupMomentAdamW`."""

    def fingerprint(self, config: DecentConfig) -> dict[str, str]:
        """Return the settings that must be equal on all ranks, as a mapping from name to value as text.

        Raises:
            ConfigError: If the configuration is not supported.
        """
        ...

    def observe_own_gradients(self) -> None:
        """Observe this worker's local gradients, just before they are averaged."""

    def observe_mean_gradients(self) -> None:
        """Observe the workers' mean gradients, just after they have been averaged."""

    def wants_average(self, round: int) -> bool:
        """Return whether the step that follows `round` completed rounds should also average its gradients."""

    def end_warmup(self, workers: int) -> None:
        """Finish the warm-up after its last step, in which `workers` workers took part."""


def is_adam(optimizer: Any) -> bool:
    """Return whether an optimizer has Adam-like parameter groups and needs its second moment corrected.

    The correction applies only as far as the optimizer's steps confirm Adam's update rule. An optimizer that learns its
    second moment from averaged gradients needs no correction.
    """
    optimizer = stepping_optimizer(optimizer)
    return any(map(has_betas, optimizer.param_groups)) and not isinstance(optimizer, LearnsFromAverages)


def always_updates(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer's step is known to update every parameter that has a gradient, unless it raises.

    This holds for PyTorch's and DeepSpeed's own steps. A subclass or a patch that replaces `step` may skip updates.
    """
    step = stepping_optimizer(optimizer).step
    while step is not None:
        # `functools.wraps` copies `__module__`, so only the globals tell where a function was defined.
        module = getattr(step, "__globals__", {}).get("__name__", "")
        if not module.startswith(("torch.", "deepspeed.", "decent_opt.replica.base_step")):
            return False
        step = getattr(step, "__wrapped__", None)
    return True
