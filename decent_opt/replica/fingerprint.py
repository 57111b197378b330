"""Describe a replica's tensors and its place in the model, so that ranks can compare them."""

from __future__ import annotations

import torch
from torch import Tensor

from decent_opt.replica.bucket import check_mixable
from decent_opt.replica.ddp_ignored import is_ddp_ignored

PIPELINE_HINT = (
    ". If ranks train different parts of a model, as pipeline stages do, group those that train the same part: "
    "process_group=dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])[0], for two stages on two ranks each"
)
"""The advice for ranks whose parameters, or whose `place_in_model`, differ."""


def place_in_model(model: torch.nn.Module | None) -> dict[str, str]:
    """Return a fingerprint of the module attributes that indicate a position, such as `layer_idx` in transformers.

    Pipeline stages often have identical shapes but must not be mixed with each other.
    """
    found: dict[str, str] = {}
    if model is None:
        return found
    for name, module in model.named_modules():
        places = {key: value for key, value in vars(module).items() if "layer" in key or "stage" in key}
        if places and not all(map(is_ddp_ignored, module.parameters())):
            found |= {f"{name}.{key} = {value}": "it" for key, value in places.items() if type(value) is int}
    return found


def describe(tensors: dict[str, Tensor]) -> dict[str, str]:
    """Return a fingerprint with one line per tensor: its shape, dtype, memory order and `requires_grad`.

    Raises:
        ConfigError: If a trainable tensor cannot be averaged. The message names the tensor.
    """
    lines = {}
    for name, tensor in tensors.items():
        if tensor.requires_grad:
            check_mixable(tensor, name)
        order = sorted(range(tensor.dim()), key=lambda d: tensor.stride(d), reverse=True)
        memory = "" if order == sorted(order) else f", memory order {order}"
        dtype = str(tensor.dtype).removeprefix("torch.")
        lines[f"parameter {name}"] = (
            f"shape {tuple(tensor.shape)}, dtype {dtype}{memory}, requires_grad {tensor.requires_grad}"
        )
    return lines
