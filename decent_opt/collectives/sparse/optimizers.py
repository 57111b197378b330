"""The optimizers whose updates the look-ahead can extrapolate.

They must add to their weights. One that overwrites them from a copy of its own, like Schedule-Free, would undo each
look-ahead, and that would count as its next update.
"""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from decent_opt.errors import ConfigError

_SUPPORTED = {
    "torch": {"SGD", "Adam", "AdamW", "Muon"},
    "deepspeed": {"FusedAdam", "DeepSpeedCPUAdam"},
    "apex": {"FusedAdam", "FusedSGD"},
    "transformer_engine": {"FusedAdam", "FusedSGD"},
}


def is_wrapper(optimizer: Optimizer) -> bool:
    """Return whether other optimizers make its updates, as in `ZeroRedundancyOptimizer`."""
    attributes = (value if isinstance(value, list | tuple) else [value] for value in vars(optimizer).values())
    return not _is_supported(optimizer) and any(isinstance(one, Optimizer) for many in attributes for one in many)


def check_optimizer(optimizer: Optimizer) -> None:
    """Raise `ConfigError` unless this is a supported optimizer or a subclass of one."""
    name = type(optimizer).__name__
    if not _is_supported(optimizer):
        raise ConfigError(
            "optimizer must be torch's SGD, Adam, AdamW or Muon, or the Adam of DeepSpeed or Megatron, for the "
            f"look-ahead of sparse, got {name}. The default method works with any optimizer."
        )
    if getattr(optimizer, "master_weights", False):
        raise ConfigError(
            f"master_weights must be False for the look-ahead of sparse, got a {name} with its own copy of the "
            "weights. In Megatron, turn off use_precision_aware_optimizer."
        )


def momentum_of(group: dict[str, Any]) -> float:
    """Return the current momentum of a parameter group."""
    return float(group["betas"][0] if "betas" in group else group["momentum"])


def _is_supported(optimizer: Optimizer) -> bool:
    return any(cls.__name__ in _SUPPORTED.get(cls.__module__.partition(".")[0], ()) for cls in type(optimizer).__mro__)
