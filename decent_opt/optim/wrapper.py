"""An optimizer that shares its state with another, so that schedulers and checkpoint tools can use either."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch


class OptimizerWrapper(torch.optim.Optimizer):
    """Forward the attributes and state dict hooks of `torch.optim.Optimizer` to `base`."""

    base: torch.optim.Optimizer

    @property
    def state(self) -> Any:
        """The base optimizer's state, including this library's entries, whose keys start with "decent_"."""
        return self.base.state

    @state.setter
    def state(self, value: Any) -> None:
        self.base.state = value

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The base optimizer's parameter groups, which also hold this library's hyperparameters and counters."""
        return self.base.param_groups

    @param_groups.setter
    def param_groups(self, value: list[dict[str, Any]]) -> None:
        self.base.param_groups = value

    @property
    def defaults(self) -> dict[str, Any]:
        """The base optimizer's default hyperparameters."""
        return self.base.defaults

    @defaults.setter
    def defaults(self, value: dict[str, Any]) -> None:
        self.base.defaults = value

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients of all parameters."""
        self.base.zero_grad(set_to_none)

    # The base optimizer runs these hooks, but they receive the wrapper, on which the user registered them.
    def register_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_pre_hook(lambda _: hook(self), prepend)

    def register_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_post_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_pre_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_post_hook(lambda _: hook(self), prepend)
