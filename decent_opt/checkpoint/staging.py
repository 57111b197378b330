"""Move each tensor of a checkpoint out of host memory as soon as it is read.

Nothing may change before all of a checkpoint has been verified, so its tensors need a place to wait:

    optimizer state      on its parameter's device, where the optimizer then keeps it
    trained weights      on their device, in the room that their gradients take during training
    other tensors        nowhere if the model already has their values, as with a frozen base; else in host memory
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decent_opt.local_steps.state.optimizer_state import hand_over
from decent_opt.replica.bucket import bytes_of


class Staging:
    """The places of a checkpoint's tensors until `load_state_dict` takes them."""

    def __init__(self, model: nn.Module | None, optimizer: torch.optim.Optimizer | None) -> None:
        groups = optimizer.param_groups if optimizer else ()
        parameters = [getattr(p, "whole", p) for group in groups for p in group["params"]]
        self._parameters = _ordinary("/optimizer/state", enumerate(parameters))
        self._weights = _ordinary("/model", () if model is None else model.state_dict().items())
        trained = _ordinary("", enumerate(p for p in parameters if p.requires_grad))
        self._trained = {parameter.data_ptr() for parameter in trained.values()}

    def place(self, name: str, tensor: Tensor) -> Tensor:
        """Return a tensor with the values of one that has just been read."""
        owner, _, key = name.rpartition("/")
        if (parameter := self._parameters.get(owner)) is not None and tensor.dim() and key != "step":
            # The optimizer would copy an entry again to give it another memory order.
            return hand_over(tensor.to(parameter.device)) if parameter.is_contiguous() else tensor
        if (weight := self._weights.get(name)) is None:
            return tensor
        if weight.data_ptr() in self._trained:
            return tensor.to(weight.device)
        is_alike = (weight.shape, weight.dtype) == (tensor.shape, tensor.dtype)
        return weight if is_alike and torch.equal(bytes_of(weight.cpu()), bytes_of(tensor)) else tensor


def _ordinary(path: str, values: Iterable[tuple[object, Any]]) -> dict[str, Tensor]:
    """Return the dense tensors and shards among some values, by their names in a checkpoint."""
    local = {f"{path}/{key}": value.to_local() if isinstance(value, DTensor) else value for key, value in values}
    return {
        name: value
        for name, value in local.items()
        if type(value) in (Tensor, nn.Parameter) and not (value.is_meta or value.is_sparse)
    }
