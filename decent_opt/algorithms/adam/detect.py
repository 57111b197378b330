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
    """A base optimizer that learns something from averaged gradients and uses it later, as `WarmupMomentAdamW`."""

    def fingerprint(self, config: DecentConfig) -> dict[str, str]:
        """What must be equal on all ranks (name -> value as text); raises `ConfigError` if something is not allowed."""
        ...

    def observe_own_gradients(self) -> None:
        """Called just before this worker's gradients are averaged."""

    def observe_mean_gradients(self) -> None:
        """Called just after, when they are the workers' mean."""

    def wants_average(self, round: int) -> bool:
        """Should the step after this many rounds average gradients, too?"""

    def end_warmup(self, workers: int) -> None:
        """Called after the last step of the warm-up, in which `workers` took part."""


def is_adam(optimizer: Any) -> bool:
    """Do its parameter groups look like Adam's? Then its second moment is corrected, as far as its steps confirm it.

    Not if it learns that moment from averaged gradients.
    """
    optimizer = stepping_optimizer(optimizer)
    return any(map(has_betas, optimizer.param_groups)) and not isinstance(optimizer, LearnsFromAverages)


def stepping_optimizer(optimizer: Any) -> Any:
    """The optimizer that steps: with DeepSpeed another one than that whose groups the rounds use."""
    return getattr(optimizer, "stands_for", optimizer)


def on_accelerator(number: float | Tensor) -> bool:
    """Would the host have to wait to read it?"""
    return isinstance(number, Tensor) and not number.is_cpu


def adam_steps(replica: Replica, parameter: Tensor) -> float:
    """How often Adam has stepped it. If the count is on an accelerator, the number of this worker's steps is taken."""
    count = replica.optimizer.state.get(parameter, {}).get("step")
    if count is None or on_accelerator(count):
        count = replica.earlier_steps + replica.optimizer.param_groups[0][STEP]
    return float(count)


def steps_as_adam(optimizer: torch.optim.Optimizer) -> bool:
    """Is its step -lr m / sqrt(v)?"""
    return isinstance(stepping_optimizer(optimizer), torch.optim.Adam) or getattr(optimizer, "steps_as_adam", False)


def has_plain_parameters(replica: Replica) -> bool:
    """Are the parameters plain tensors, and no DTensors?"""
    parameters = [p for one in replica.stepping for group in one.param_groups for p in group["params"]]
    return not any(hasattr(p, "to_local") for p in parameters)


def groups_of_adam(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], GroupMoments]]:
    """The groups whose v is a mean of the gradients' squares alone."""
    stepping = stepping_optimizer(optimizer)
    own = dict(zip(map(id, stepping.param_groups), optimizer.param_groups, strict=True))
    decoupled = getattr(stepping, "adam_w_mode", True)  # as DeepSpeed's optimizers say it
    for group, moments in moments_of(stepping):
        if not group.get("weight_decay") or group.get("decoupled_weight_decay", decoupled):
            yield own[id(group)], moments
