"""Expose this rank's shards of an FSDP2 model as plain tensors that optimizers can step and rounds can mix."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any, NoReturn, cast

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decent_opt.errors import Unsupported
from decent_opt.local_steps.state.moves import Alias
from decent_opt.replica.ddp_ignored import is_ddp_ignored, leave_alone


class Shard(Alias):
    """The local shard of a DTensor parameter, which shares the parameter's storage and gradient."""

    whole: DTensor

    @classmethod
    def of(cls, whole: DTensor) -> Shard:
        shard = cls(whole._local_tensor, whole.requires_grad)
        shard.whole = whole
        if is_ddp_ignored(whole):
            leave_alone(shard)
        return shard

    def follow(self) -> None:
        local = self.whole._local_tensor
        if local.is_cpu and (kind := self.whole.device_mesh.device_type) != "cpu":
            torch.get_device_module(kind).synchronize()  # A forward pass may still be reading the offloaded shard.
        if (local.data_ptr(), local.device, local.dtype) != (self.data_ptr(), self.device, self.dtype):
            self.data = local

    @property
    def requires_grad(self) -> bool:  # type: ignore[override]
        return bool(self.whole.requires_grad)

    @property
    def grad(self) -> Tensor | None:
        gradient = self.whole.grad
        # This is what `to_local()` returns under `no_grad()`, whose overhead adds up over the many reads of a step.
        # A cached view would keep the gradient's memory alive after `model.zero_grad()`.
        return gradient._local_tensor if isinstance(gradient, DTensor) else None

    @grad.setter
    def grad(self, value: Tensor | None) -> None:
        self.whole.grad = None if value is None else self.as_part(value)

    def as_part(self, value: Tensor) -> DTensor:
        """Wrap `value` as the local shard of a DTensor that is sharded like the parameter."""
        whole = self.whole
        part = DTensor.from_local(
            value, whole.device_mesh, whole.placements, run_check=False, shape=whole.shape, stride=whole.stride()
        )
        return cast(DTensor, part.to(value.device))  # `from_local` moves an offloaded value to the mesh's device.

    def __deepcopy__(self, memo: Any) -> NoReturn:
        raise TypeError("An optimizer of shards cannot be copied, because it is tied to its model. Use state_dict().")

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise TypeError("An optimizer of shards cannot be pickled, because it is tied to its model. Use state_dict().")


# On GPUs, torch's optimizers use their foreach implementation only if every parameter's class is in this list.
getattr(import_module("torch.optim.optimizer"), "_foreach_supported_types", []).append(Shard)


class ShardedModel(nn.Module):
    """A view of an FSDP2 model whose parameters are this rank's `Shard`s, under their original names.

    Frozen parameters that FSDP2 ignores appear as they are.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._shards = {name: Shard.of(p) if isinstance(p, DTensor) else p for name, p in model.named_parameters()}
        self._buffers_of = model.buffers

    def named_parameters(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, nn.Parameter]]:
        yield from self._shards.items()

    def parameters(self, recurse: bool = True) -> Iterator[nn.Parameter]:
        yield from self._shards.values()

    def buffers(self, recurse: bool = True) -> Iterator[Tensor]:
        yield from self._buffers_of()

    def take_over(self, optimizer: torch.optim.Optimizer) -> None:
        """Replace the parameters in an optimizer's groups and state with their shards.

        Raises:
            ConfigError: if the optimizer has a parameter that is not in the model. The optimizer is left unchanged.
        """
        shard_of = {getattr(shard, "whole", shard): shard for shard in self._shards.values()}
        check_parameters(optimizer, shard_of)
        for parameter in list(optimizer.state):
            moments = optimizer.state.pop(parameter)
            optimizer.state[shard_of[parameter]] = {
                name: value._local_tensor if isinstance(value, DTensor) else value for name, value in moments.items()
            }
        for group in optimizer.param_groups:
            group["params"] = [shard_of[parameter] for parameter in group["params"]]


def check_parameters(optimizer: torch.optim.Optimizer, parameters: Iterable[Tensor]) -> None:
    """Raise `ConfigError` if the optimizer has a parameter that is not among the model's `parameters`."""
    known = set(map(id, parameters))
    for index, group in enumerate(optimizer.param_groups):
        for position, parameter in enumerate(group["params"]):
            if id(parameter) not in known:
                raise Unsupported(
                    f"optimizer must hold only the model's parameters, but parameter {position} of group {index} is "
                    "not one of them. Create the optimizer from model.parameters() after fully_shard. To train "
                    "several modules with it, call fully_shard on a common parent too."
                )
