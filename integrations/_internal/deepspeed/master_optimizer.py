"""Expose DeepSpeed's master weights through the optimizer interface that `Worker` expects.

DeepSpeed's own optimizer cannot be used for this: ZeRO 3 leaves its parameter groups empty between steps, and ZeRO
partitions and pads everything it finds in the optimizer state.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from torch import Tensor

from decent_opt.integrations._internal.deepspeed.master_weights import Masters
from decent_opt.local_steps.state.param_groups import OURS
from decent_opt.local_steps.state.replica import OWN_PREFIX

# Hyperparameters that are copied from DeepSpeed's optimizer before each step.
_COPIED_HYPERPARAMETERS = ("lr", "betas")


class MasterWeightOptimizer:
    """Present the master weights to `Worker` as an optimizer, with a separate state that DeepSpeed never sees.

    Attributes:
        stands_for: DeepSpeed's underlying optimizer.
        param_groups: the master weights, with decent-opt's hyperparameters and counters.
        state: decent-opt's entries, plus references to the moments of DeepSpeed's optimizer.
    """

    def __init__(self, masters: Masters) -> None:
        self.stands_for: Any = masters.engine.basic_optimizer
        self.param_groups: list[dict[str, Any]] = [
            {"params": list(group.values()), "param_names": list(group)} for group in masters.groups
        ]
        self.state: defaultdict[Tensor, dict[str, Any]] = defaultdict(dict)
        self.follow_schedule()
        self.follow_moments()

    def follow_schedule(self) -> None:
        """Copy the learning rates and betas from DeepSpeed's optimizer.

        Call this before a step. The round needs that step's learning rates, and DeepSpeed advances the schedule at the
        end of the step.
        """
        for group, base_group in zip(self.param_groups, self.stands_for.param_groups, strict=True):
            group.update({name: base_group[name] for name in _COPIED_HYPERPARAMETERS if name in base_group})

    def follow_moments(self) -> None:
        """Update the references to the moments of DeepSpeed's optimizer. Call this after a step and after loading."""
        for group in self.param_groups:
            for master in group["params"]:
                if moments := self.stands_for.state.get(master):
                    self.state[master].update(moments)

    def state_dict(self) -> dict[str, Any]:
        """Return decent-opt's entries and counters, which contain only numbers, strings, None and tensors."""
        excluded = ("params", "param_names", *_COPIED_HYPERPARAMETERS)
        groups = [{k: v for k, v in g.items() if k not in excluded} for g in self.param_groups]
        own = [
            {k: v for k, v in self.state.get(master, {}).items() if k.startswith(OWN_PREFIX)}
            for group in self.param_groups
            for master in group["params"]
        ]
        return {"groups": groups, "state": own}

    def load_state_dict(self, state_dict: dict[str, Any] | None) -> None:
        """Load a `state_dict()` saved by the same rank, or reset the state and counters if it is None."""
        self.state.clear()
        for group in self.param_groups:
            for name in OURS:
                group.pop(name, None)
        if state_dict is not None:
            for group, saved in zip(self.param_groups, state_dict["groups"], strict=True):
                group.update(saved)
            masters = [master for group in self.param_groups for master in group["params"]]
            states = state_dict["state"] or [{} for _ in masters]  # an average has no per-worker state
            for master, entries in zip(masters, states, strict=True):
                if entries:
                    self.state[master] = {k: v.to(master.device, copy=True) for k, v in entries.items()}
        self.follow_moments()
