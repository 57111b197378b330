"""An unsharded copy of an FSDP2 model in the host memory of rank 0, which islands mix in their rounds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor

from decent_opt._private_api import FSDP_ISLANDS
from decent_opt.communication.gather import broadcast_in_world
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.shards import check_parameters
from decent_opt.local_steps.state.replica import OWN_PREFIX


class WholeModel:
    """Keep an unsharded CPU copy of an FSDP2 model and its optimizer on rank 0.

    Implements `decent_opt.islands.sharded.GatheredModel`.

    Args:
        model: a model that is sharded over all ranks.
        optimizer: a torch optimizer for the model's parameters.

    Raises:
        ConfigError: if the model is not sharded over all ranks, or the optimizer has parameters outside the model.
    """

    model: nn.Module
    optimizer: torch.optim.Optimizer

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        FSDP_ISLANDS.check(model)
        self._sharded = model
        self._steps = optimizer
        free_gathered(model)
        _check(model, optimizer)
        self._whole: dict[Tensor, nn.Parameter] = {}  # empty on the other ranks
        if dist.get_rank() == 0:
            for parameter in model.parameters():
                storage = torch.empty(parameter.shape, dtype=parameter.dtype)
                self._whole[parameter] = nn.Parameter(storage, parameter.requires_grad)
            self.model = _host_copy(model, self._whole)
            self.optimizer = _clone_optimizer(optimizer, self._whole)

    @torch.no_grad()
    def gather(self, moments: bool) -> None:
        """Gather parameters, buffers and, with `moments`, the optimizer state into rank 0's copy. Collective."""
        free_gathered(self._sharded)
        for parameter in self._sharded.parameters():
            full = _full(parameter)
            if self._whole:
                self._whole[parameter].copy_(full)
                self._whole[parameter].requires_grad = parameter.requires_grad
        if self._whole:
            for host_buffer, buffer in zip(self.model.buffers(), self._sharded.buffers(), strict=True):
                host_buffer.copy_(buffer)
        for parameter in self._optimized_parameters():
            entries = {key: _full(value) for key, value in self._steps.state[parameter].items()} if moments else {}
            if self._whole:
                state = self.optimizer.state[self._whole[parameter]]
                own = {key: value for key, value in state.items() if str(key).startswith(OWN_PREFIX)}
                state.clear()  # moments from an earlier call are stale and use memory
                state.update({k: v.cpu() if isinstance(v, Tensor) else v for k, v in entries.items()} | own)

    def gradients(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Gather one gradient at a time, and on rank 0, yield it with its parameter in the copy. Collective."""
        for parameter in self._optimized_parameters():
            gradient = _full(parameter.grad)
            if self._whole and gradient is not None:
                yield self._whole[parameter], gradient

    @torch.no_grad()
    def scatter(self, moments: bool) -> None:
        """Distribute rank 0's parameters, buffers and, with `moments`, optimizer state to all ranks. Collective."""
        free_gathered(self._sharded)
        for parameter in self._sharded.parameters():
            parameter.copy_(_shard(self._whole.get(parameter), parameter, parameter.dtype))
        for index, buffer in enumerate(self._sharded.buffers()):
            if self._whole:
                buffer.copy_(list(self.model.buffers())[index])
            dist.broadcast(buffer, 0)
        if moments:
            self._scatter_moments()

    def _scatter_moments(self) -> None:
        state: dict[int, dict[str, Any]] = {}
        for index, parameter in enumerate(self._optimized_parameters()):
            own = self.optimizer.state[self._whole[parameter]] if self._whole else {}
            entries = {key: value for key, value in own.items() if not str(key).startswith(OWN_PREFIX)}
            received = broadcast_in_world(
                {key: _broadcast_value(value, parameter) for key, value in entries.items()}, 0
            )
            state[index] = {
                key: _shard(entries.get(key), parameter, value) if isinstance(value, torch.dtype) else value
                for key, value in received.items()
            }
        state = {index: entries for index, entries in state.items() if entries}
        self._steps.load_state_dict({**self._steps.state_dict(), "state": state})

    def _optimized_parameters(self) -> list[nn.Parameter]:
        return [parameter for group in self._steps.param_groups for parameter in group["params"]]


def free_gathered(model: nn.Module) -> None:
    """Reshard all FSDP2 modules, freeing their all-gathered parameters.

    Call this before reading the shards and after changing them. FSDP2 keeps the root module's parameters gathered for
    the backward pass. No backward pass follows an evaluation, so the next forward pass would use stale values: the
    average instead of the worker's own parameters, or vice versa.
    """
    for part in model.modules():
        if isinstance(part, FSDPModule):
            part.reshard()


def _check(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    if not isinstance(model, FSDPModule):
        raise ConfigError(
            "model must be sharded by torch.distributed.fsdp.fully_shard, including its root module, got "
            f"{type(model).__name__}."
        )
    for name, parameter in model.named_parameters():
        ranks = parameter.device_mesh.size() if isinstance(parameter, DTensor) else 0
        if not isinstance(parameter, DTensor) or ranks != dist.get_world_size():
            raise ConfigError(
                f"model must be sharded over all {dist.get_world_size()} ranks of the island with meet, got {name} "
                f"sharded over {ranks}."
            )
        if parameter.device.type != parameter.device_mesh.device_type:
            raise ConfigError(
                "model must have its parameters materialized on the mesh's device, without an offload policy, got "
                f"{name} on {parameter.device.type}."
            )
    check_parameters(optimizer, model.parameters())


def _host_copy(module: nn.Module, whole: dict[Tensor, nn.Parameter]) -> nn.Module:
    """Return a CPU copy of a module tree with the same names in the same order, but without `forward` methods."""
    bare = nn.Module()
    for name, parameter in module._parameters.items():
        bare.register_parameter(name, None if parameter is None else whole[parameter])
    for name, buffer in module._buffers.items():
        copy = None if buffer is None else buffer.detach().to("cpu", copy=True)
        bare.register_buffer(name, copy, name not in module._non_persistent_buffers_set)
    for name, part in module._modules.items():
        bare.add_module(name, None if part is None else _host_copy(part, whole))
    return bare


def _clone_optimizer(optimizer: torch.optim.Optimizer, whole: dict[Tensor, nn.Parameter]) -> torch.optim.Optimizer:
    """Create an optimizer of the same class for the unsharded parameters, the way torch unpickles one."""
    groups = [{**group, "params": [whole[p] for p in group["params"]]} for group in optimizer.param_groups]
    other = object.__new__(type(optimizer))
    other.__setstate__({"defaults": optimizer.defaults, "state": defaultdict(dict), "param_groups": groups})
    return other


def _full(value: Any) -> Any:
    return value.full_tensor() if isinstance(value, DTensor) else value


def _broadcast_value(value: Any, parameter: Tensor) -> Any:
    """Return what to broadcast for a state entry: its dtype if it is sharded like its parameter, else its value."""
    return value.dtype if isinstance(value, Tensor) and value.shape == parameter.shape else value


def _shard(full: Tensor | None, like: Tensor, dtype: torch.dtype) -> Tensor:
    """Distribute rank 0's `full` tensor with the placements of `like`, and return the DTensor. Collective."""
    like = cast(DTensor, like)
    storage = torch.empty(like.shape, dtype=dtype, device=like.device)
    return distribute_tensor(storage if full is None else storage.copy_(full), like.device_mesh, like.placements)
