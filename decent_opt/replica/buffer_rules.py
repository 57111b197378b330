"""Rules that decide whether a buffer is averaged across workers or broadcast from rank 0, as in DDP.

Buffers are averaged unless their mean is meaningless. That is the case for unit vectors (those of `spectral_norm`, a
queue of keys), integer values (masks, indices, counters) and a quantizer's scale, which must match its zero point.
Broadcasting ensures that related buffers, such as the two vectors of `spectral_norm`, come from the same worker.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase

import torch
from torch import Tensor

from decent_opt._private_api import BUFFERS
from decent_opt.config import BufferRule
from decent_opt.errors import ConfigError

_UNIT_NORM_TOLERANCE = 1e-3  # a vector whose norm is this close to 1 counts as a unit vector


def asked_rule(option: BufferRule | Mapping[str, BufferRule], name: str) -> BufferRule | None:
    """Return the rule that the `buffers` option sets for a buffer, or None if the buffer's values decide."""
    if isinstance(option, str):
        return None if option == "average" else option
    return next((rule for pattern, rule in option.items() if fnmatchcase(name, pattern)), None)


def check_patterns(option: BufferRule | Mapping[str, BufferRule], names: Collection[str]) -> None:
    """Raise `ConfigError` if a pattern in the `buffers` option matches none of the model's buffers."""
    if isinstance(option, str):
        return
    for pattern in option:
        if not any(fnmatchcase(name, pattern) for name in names):
            hint = (
                f"The model has {next(iter(names))!r}, for example."
                if names
                else "No buffers are known without model=."
            )
            raise ConfigError(f"buffers must match a buffer name, got {pattern!r}. {hint}")


def rule_by_values(name: str, averageable: bool, names: Collection[str]) -> BufferRule:
    """Return the rule for a buffer that the `buffers` option does not cover.

    Args:
        name: The buffer's qualified name.
        averageable: Whether the buffer is averageable on at least one worker. A worker that has not used the buffer
            yet may still hold zeros.
        names: The names of all buffers.
    """
    module, _, attribute = name.rpartition(".")
    if attribute.startswith("running_"):
        return "average"  # running statistics of a normalization layer, regardless of their values
    belongs_to_zero_point = attribute == "scale" and f"{module}.zero_point".lstrip(".") in names
    return "average" if averageable and not belongs_to_zero_point else "broadcast"


def is_averageable(tensor: Tensor) -> Tensor:
    """Return a 0-d tensor that is 1 if averaging `tensor` across workers is meaningful, and 0 otherwise.

    This does not synchronize the host with the device.
    """
    one = torch.ones((), dtype=torch.int64, device=tensor.device)
    if tensor.is_complex() or isinstance(tensor, torch.nn.Parameter):
        return one
    if not tensor.is_floating_point():
        return one - 1
    values = tensor.detach().float()
    not_averageable = (values == values.round()).all()
    tolerance = max(_UNIT_NORM_TOLERANCE, torch.finfo(tensor.dtype).eps)  # allows for rounding to this dtype
    for dim in (dim for dim, size in enumerate(tensor.shape) if size > 1):
        not_averageable = not_averageable | ((torch.linalg.vector_norm(values, dim=dim) - 1).abs() < tolerance).all()
    return one - not_averageable.long()


def persistent_buffers(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return the buffers that are part of the model's state dict, by name."""
    BUFFERS.check(model)
    return {
        f"{prefix}{'.' if prefix else ''}{name}": buffer
        for prefix, module in model.named_modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in module._non_persistent_buffers_set
    }
