"""Recognize Adam-like optimizers, and read their parameter groups and step counts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from decent_opt.algorithms.adam.find_moments import GroupMoments, has_betas, moments_of
from decent_opt.config import DecentConfig
from decent_opt.state.param_groups import STEP
from decent_opt.state.replica import Replica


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


def stepping_optimizer(optimizer: Any) -> Any:
    """Return the optimizer that performs the step.

    With DeepSpeed, this differs from the optimizer whose parameter groups the worker uses.
    """
    return getattr(optimizer, "stands_for", optimizer)


def on_accelerator(number: float | Tensor) -> bool:
    """Return whether `number` is a tensor on an accelerator, so that reading it would synchronize with the host."""
    return isinstance(number, Tensor) and not number.is_cpu


def adam_steps(replica: Replica, parameter: Tensor) -> float:
    """Return the number of steps that Adam has taken for a parameter.

    If the optimizer's count is missing or on an accelerator, this worker's step count is used instead.
    """
    count = replica.optimizer.state.get(parameter, {}).get("step")
    if count is None or on_accelerator(count):
        count = replica.earlier_steps + replica.optimizer.param_groups[0][STEP]
    return float(count)


def steps_as_adam(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer's update is -lr m / sqrt(v)."""
    return isinstance(stepping_optimizer(optimizer), torch.optim.Adam) or getattr(optimizer, "steps_as_adam", False)


def always_updates(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer's step is known to update every parameter that has a gradient, unless it raises.

    This holds for PyTorch's and DeepSpeed's own steps. A subclass or a patch that replaces `step` may skip updates.
    """
    step = stepping_optimizer(optimizer).step
    while step is not None:
        # `functools.wraps` copies `__module__`, so only the globals tell where a function was defined.
        if not getattr(step, "__globals__", {}).get("__name__", "").startswith(("torch.", "deepspeed.")):
            return False
        step = getattr(step, "__wrapped__", None)
    return True


def has_plain_parameters(replica: Replica) -> bool:
    """Return whether all parameters of a replica are plain tensors rather than DTensors."""
    parameters = [p for optimizer in replica.stepping for group in optimizer.param_groups for p in group["params"]]
    return not any(hasattr(p, "to_local") for p in parameters)


def groups_of_adam(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], GroupMoments]]:
    """Yield each parameter group whose v averages only squared gradients, together with its moments.

    This excludes groups that add weight decay to the gradient.
    """
    stepping = stepping_optimizer(optimizer)
    outer_groups = dict(zip(map(id, stepping.param_groups), optimizer.param_groups, strict=True))
    decoupled = getattr(stepping, "adam_w_mode", True)  # The name of this setting in DeepSpeed's optimizers.
    for group, moments in moments_of(stepping):
        if not group.get("weight_decay") or group.get("decoupled_weight_decay", decoupled):
            yield outer_groups[id(group)], moments
