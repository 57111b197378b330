"""Choose between the 1-bit sync and the quantized all-reduce when the options of `decentralize` name no method.

The 1-bit sync corrects the state of Adam and of SGD with momentum. With other optimizers, and with SGD on many workers,
its final loss is several percent higher than DDP's. The quantized all-reduce works with any optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from decent_opt.algorithms.adam.detect import LearnsFromAverages
from decent_opt.algorithms.adam.find_moments import has_betas
from decent_opt.config import DecentConfig
from decent_opt.config.fields import EXCHANGE_OPTIONS
from decent_opt.errors import ConfigError
from decent_opt.state.param_groups import HYPERPARAMETERS, STEP
from decent_opt.state.replica import mixer_of, weight_like_state_of

MAX_SGD_WORKERS = 8


@dataclass(frozen=True)
class DefaultAllReduce:
    """Records that a run uses the quantized all-reduce although its options do not ask for it.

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
    if all(map(_is_adam_variant, optimizers)):
        return None
    if not _is_momentum_sgd(optimizers):
        names = " with ".join(type(optimizer).__name__ for optimizer in optimizers)
        return f"the 1-bit sync does not suit {names}"
    if workers > MAX_SGD_WORKERS:
        return f"the 1-bit sync does not suit SGD on more than {MAX_SGD_WORKERS} workers"
    return None


def leaves_method_open(config: DecentConfig) -> bool:
    """Return whether the options neither select a method nor ask for something that only rounds provide."""
    if config.model_fields_set & EXCHANGE_OPTIONS or not config.sync_init:
        return False
    try:
        DecentConfig.load(config, algorithm="allreduce")
    except ConfigError:
        return False
    return True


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
