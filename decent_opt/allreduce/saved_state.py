"""Validate one rank's saved residuals or control variates, before any of them is loaded."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from decent_opt.errors import ConfigError


def check_saved(
    saved: Mapping[str, Any], identity: Mapping[str, Any], tensors: Mapping[str, Mapping[str, Tensor]]
) -> None:
    """Raise `ConfigError` unless a saved state has these settings, and tensors of these shapes.

    Args:
        tensors: By kind, such as "residuals", and then by the name of their parameter.
    """
    for field, value in identity.items():
        if saved.get(field) != value:
            raise ConfigError(
                f"{field} must be {value!r} in the saved state, got {saved.get(field)!r}. Load a state with the same "
                "configuration and rank, or load none to start from a zero state."
            )
    for kind, current in tensors.items():
        for name in {**current, **saved[kind]}:
            saved_shape = tuple(saved[kind][name].shape) if name in saved[kind] else "nothing"
            model_shape = tuple(current[name].shape) if name in current else "nothing"
            if saved_shape != model_shape:
                raise ConfigError(
                    f"{kind} of {name} must match the model, which has {model_shape}, got {saved_shape} in the "
                    "saved state."
                )
