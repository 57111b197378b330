"""Keep the method of a run with local steps in its parameter groups, so that a resumed run finds it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch

from decent_opt._upgrades import OPTIONS_KEY, method_in_group
from decent_opt.config import DecentConfig
from decent_opt.config.method import SavedMethod, method_to_save
from decent_opt.local_steps.state import param_groups
from decent_opt.local_steps.state.param_groups import METHOD, STEP
from decent_opt.local_steps.state.period_fit import enter_fit


def saved_method(group: Mapping[str, Any]) -> SavedMethod | None:
    """Return the method of a parameter group, or None if no method with local steps has used the group."""
    return SavedMethod.read(method_in_group(group)) if STEP in group else None


def enter_method(optimizer: torch.optim.Optimizer, config: DecentConfig, gamma: float | None) -> dict[str, Any]:
    """Write a method into every group, and return the hyperparameters and counters that are then in force."""
    saved = saved_method(optimizer.param_groups[0])
    changes = {} if saved is None else saved.changes(config)
    in_force = param_groups.enter(optimizer, config, gamma, changes)
    enter_fit(optimizer, config, is_continued=saved is not None and not changes.keys() & {"algorithm", "period"})
    entry = json.dumps(method_to_save(config))
    for group in optimizer.param_groups:
        group.pop(OPTIONS_KEY, None)
        group[METHOD] = entry
    return in_force
