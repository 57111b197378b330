"""What the DDP hooks of compressed gradients and of m/n blocks share: the model's names, its group, and copying."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.communication.connect import check_group
from decent_opt.config.merge import warn_of_unused_command
from decent_opt.errors import ConfigError
from decent_opt.monitoring import Monitor, RoundRecord


class GradientHookState(ABC):
    """Base class of the hook states.

    Attributes:
        monitor: The `Monitor` that receives the records, which are of kind "gradient".
        group: The process group, or None for the default group.
    """

    hook: str
    """The name of the hook function, for error and log messages."""

    def __init__(
        self,
        model: nn.Module | None,
        sinks: Iterable[Callable[[RoundRecord], object]],
        process_group: dist.ProcessGroup | None,
    ) -> None:
        check_group(process_group)
        name = type(self).__name__
        if not dist.is_initialized():
            raise ConfigError(
                f"torch.distributed must be initialized before {name} is created. Call init_process_group() first."
            )
        warn_of_unused_command(name, {})
        self.monitor = Monitor(sinks)
        model = getattr(model, "_orig_mod", model)
        if isinstance(model, DistributedDataParallel):
            group = model.process_group
            model = model.module
            process_group = process_group or (None if group is dist.group.WORLD else group)
        self.group = process_group
        named = () if model is None else model.named_parameters()
        self._named: dict[str, Tensor] = {name: p for name, p in named if p.requires_grad}
        self._parameters = set(self._named.values())

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state. It differs between workers, so save one file per rank."""

    @abstractmethod
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. Every rank must load its own."""

    @abstractmethod
    def _saved_arguments(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Return the constructor's arguments for a copy, from its state dict."""

    def _check_bucket(self, bucket: dist.GradBucket) -> None:
        """Raise `ConfigError` unless this state can exchange the bucket's gradients."""
        if "_unbound" in self.__dict__:
            raise ConfigError(f"A copied {type(self).__name__} must be bound before use. Call bind(ddp_model) first.")
        buffer = bucket.buffer()
        if dist.get_world_size(self.group) > 1 and (buffer.layout != torch.strided or not buffer.is_floating_point()):
            raise ConfigError(
                f"Gradients must be dense and floating-point with {self.hook}, got {buffer.layout} of {buffer.dtype}. "
                "Build embeddings with sparse=False."
            )
        for parameter in bucket.parameters():
            if self._named and parameter not in self._parameters:
                raise ConfigError(
                    "model must contain every parameter that the hook receives, got an unknown one of shape "
                    f"{tuple(parameter.shape)}. Pass the DDP model that the hook is registered on."
                )

    def _check_names(self, kind: str) -> None:
        """Raise `ConfigError` unless tensors of this kind, such as "residuals", can be stored by parameter name."""
        if not self._named and dist.get_world_size(self.group) > 1:
            raise ConfigError(
                f"model must be given to save the {kind}, which are stored by parameter name. Use "
                f"{type(self).__name__}(..., model=ddp_model)."
            )

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle, without the process group, sinks and model, which `bind` attaches later."""
        return {"_unbound": self.__dict__.get("_unbound") or self.state_dict()}

    def bind(self, model: nn.Module, sinks: Iterable[Callable[[RoundRecord], object]] = ()) -> None:
        """Attach a pickled or deep-copied state to the DDP model that its hook is registered on. Collective."""
        saved = self.__dict__["_unbound"]
        bound = type(self)(model=model, sinks=sinks, process_group=None, **self._saved_arguments(saved))
        bound.load_state_dict(saved)
        self.__dict__ = bound.__dict__


def all_reduced(buffer: Tensor, group: dist.ProcessGroup | None, size: int) -> torch.futures.Future[Tensor]:
    """Average a bucket over the workers in the same way as DDP, and return the result's future."""
    work = dist.all_reduce(buffer.div_(size), group=group, async_op=True)
    assert work is not None
    return work.get_future().then(lambda future: future.value()[0])


def use_stream(*tensors: Tensor) -> None:
    """Record that the current CUDA stream uses the tensors, which another stream has allocated."""
    for tensor in tensors:
        if tensor.is_cuda:
            tensor.record_stream(torch.cuda.current_stream(tensor.device))
