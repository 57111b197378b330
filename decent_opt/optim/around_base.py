"""An optimizer around another one, whose groups and state are its own, as schedulers, GradScaler and tools see it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch


class AroundBase(torch.optim.Optimizer):
    """Everything but the step. Torch's constructor is not called: it would make groups and state of its own."""

    base: torch.optim.Optimizer

    @property
    def state(self) -> Any:
        """The base's state, ours included: entries whose keys start with "decent_"."""
        return self.base.state

    @state.setter
    def state(self, value: Any) -> None:
        self.base.state = value

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The base's groups; they carry our hyperparameters and the counters too."""
        return self.base.param_groups

    @param_groups.setter
    def param_groups(self, value: list[dict[str, Any]]) -> None:
        self.base.param_groups = value

    @property
    def defaults(self) -> dict[str, Any]:
        """The base's defaults."""
        return self.base.defaults

    @defaults.setter
    def defaults(self, value: dict[str, Any]) -> None:
        self.base.defaults = value

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients of all parameters."""
        self.base.zero_grad(set_to_none)

    def before_change(self) -> None:
        """Called before the base changes parameters outside a step."""

    def train(self) -> None:
        """For a base that has a place to train at and another to evaluate at, as Schedule-Free's have."""
        if hasattr(self.base, "train"):
            self.before_change()
            self.base.train()

    def eval(self) -> None:
        """See `train`."""
        if hasattr(self.base, "eval"):
            self.before_change()
            self.base.eval()

    # The base runs these hooks, around its own work; they are told of the optimizer that the user knows.
    def register_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_pre_hook(lambda _: hook(self), prepend)

    def register_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_post_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_pre_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_post_hook(lambda _: hook(self), prepend)
