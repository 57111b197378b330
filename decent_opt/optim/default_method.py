"""Inspect the optimizers of `decentralize` for `config/method.py`, and remember an all-reduce that it has chosen."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from decent_opt.algorithms.adam.detect import LearnsFromAverages
from decent_opt.algorithms.adam.find_moments import has_betas
from decent_opt.config import DecentConfig
from decent_opt.config.method import MAX_SGD_WORKERS, EntryPoint, OptimizerTraits, leaves_method_open, resolve_method
from decent_opt.state.param_groups import HYPERPARAMETERS, STEP
from decent_opt.state.replica import mixer_of, weight_like_state_of


@dataclass(frozen=True)
class DefaultAllReduce:
    """Records that a run averages gradients although its options do not ask for it.

    Attributes:
        requested: The user's options.
        reason: Why the 1-bit sync was not chosen.
        keys: The keys that the first parameter group had at the start.
    """

    requested: DecentConfig
    reason: str
    keys: frozenset[str]

    def is_overridden(self, group: Mapping[str, Any]) -> bool:
        """Return whether the script has since set an option of rounds in the group, as in `group["period"] = 4`."""
        return any(key in group and key not in self.keys for key in (*HYPERPARAMETERS, *HYPERPARAMETERS.values()))


def reason_for_allreduce(optimizers: Sequence[torch.optim.Optimizer], config: DecentConfig, workers: int) -> str | None:
    """Return why this run defaults to the quantized all-reduce, or None if it uses a method with rounds."""
    if not leaves_method_open(config) or any(map(_needs_rounds, optimizers)):
        return None
    method = resolve_method(config, EntryPoint.DECENTRALIZE, _traits_of(optimizers, workers))
    return None if method.config.has_rounds else method.reason


def _traits_of(optimizers: Sequence[torch.optim.Optimizer], workers: int) -> OptimizerTraits:
    names = " with ".join(type(optimizer).__name__ for optimizer in optimizers)
    if all(map(_is_adam_variant, optimizers)):
        return OptimizerTraits("adam", names)
    if not _is_momentum_sgd(optimizers):
        return OptimizerTraits("other", names)
    if workers > MAX_SGD_WORKERS:
        return OptimizerTraits("sgd at scale", f"SGD on more than {MAX_SGD_WORKERS} workers")
    return OptimizerTraits("sgd", names)


def _needs_rounds(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer is set up for rounds, resumes a run with rounds, or shares parameters with one."""
    groups = optimizer.param_groups
    if isinstance(optimizer, LearnsFromAverages) or any(STEP in group for group in groups):
        return True
    if any(key in groups[0] for key in ("period", *HYPERPARAMETERS.values())):  # `warmup_steps` may be its own
        return True
    return any(mixer_of(parameter) is not None for group in groups for parameter in group["params"])


def _is_adam_variant(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether all groups are Adam's, and steps continue from the parameters, unlike those of Schedule-Free."""
    if not all(map(has_betas, optimizer.param_groups)):
        return False
    weight_like = weight_like_state_of(optimizer)
    return weight_like is None or not (weight_like.steering or weight_like.recomputed)


def _is_momentum_sgd(optimizers: Sequence[torch.optim.Optimizer]) -> bool:
    if not all(isinstance(optimizer, torch.optim.SGD) for optimizer in optimizers):
        return False
    return any(0 < group["momentum"] < 1 for optimizer in optimizers for group in optimizer.param_groups)
