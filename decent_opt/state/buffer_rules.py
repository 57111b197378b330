"""Whether the workers' buffers are averaged, or replaced by rank 0's, as under DDP.

They are averaged unless the mean of such buffers makes no sense: unit vectors (those of `spectral_norm`, a queue of
keys), whole numbers (masks, indices, counters), and a quantiser's scale, which belongs to its zero point. Buffers that
belong together, as the two vectors of `spectral_norm`, then come from one worker.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase

import torch
from torch import Tensor

from decent_opt.config import BufferRule
from decent_opt.errors import ConfigError


def asked_rule(option: BufferRule | Mapping[str, BufferRule], name: str) -> BufferRule | None:
    """What the option `buffers` says about this one; None: its values decide."""
    if isinstance(option, str):
        return None if option == "average" else option
    return next((rule for pattern, rule in option.items() if fnmatchcase(name, pattern)), None)


def check_patterns(option: BufferRule | Mapping[str, BufferRule], names: Collection[str]) -> None:
    """Raise `ConfigError` if a pattern in the option `buffers` fits none of a model's buffers."""
    for pattern in () if isinstance(option, str) else option:
        if not any(fnmatchcase(name, pattern) for name in names):
            there = f"there is {next(iter(names))!r}, for example" if names else "there is none without model="
            raise ConfigError(f"buffers: {pattern!r} is the name of no buffer; {there}")


def rule_by_values(name: str, averageable: bool, names: Collection[str]) -> BufferRule:
    """The rule for a buffer that the option does not name.

    Args:
        averageable: does a mean make sense by the values of any worker? One that has not used it yet may hold zeros.
        names: of all buffers.
    """
    module, _, own = name.rpartition(".")
    if own.startswith("running_"):
        return "average"  # of a normalisation, whatever its values
    belongs_to_zero_point = own == "scale" and f"{module}.zero_point".lstrip(".") in names
    return "average" if averageable and not belongs_to_zero_point else "broadcast"


def is_averageable(tensor: Tensor) -> Tensor:
    """(), 1 or 0: is a mean of such tensors again one of them? The host does not wait for the answer."""
    yes = torch.ones((), dtype=torch.int64, device=tensor.device)
    if tensor.is_complex() or isinstance(tensor, torch.nn.Parameter):
        return yes
    if not tensor.is_floating_point():
        return yes - 1
    values = tensor.detach().float()
    no = (values == values.round()).all()
    tolerance = max(1e-3, torch.finfo(tensor.dtype).eps)  # for rounding to this dtype
    for dim in (dim for dim, size in enumerate(tensor.shape) if size > 1):
        no = no | ((torch.linalg.vector_norm(values, dim=dim) - 1).abs() < tolerance).all()
    return yes - no.long()


def persistent_buffers(model: torch.nn.Module) -> dict[str, Tensor]:
    """Name -> buffer, of all that are saved with the model."""
    return {
        f"{prefix}{'.' if prefix else ''}{name}": buffer
        for prefix, module in model.named_modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in module._non_persistent_buffers_set
    }
