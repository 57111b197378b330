"""Shared state of the DDP communication hooks: parameter names, per-parameter tensors, records and checkpoints.

DDP rebuilds its buckets after the first step, so state is stored per parameter and never per bucket. The per-parameter
tensors, such as error-feedback residuals, are called memories.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.communication import DistributedTransport, agreement, ring_all_reduce_bytes
from decent_opt.communication.connect import check_group
from decent_opt.compression.base import wide
from decent_opt.config.merge import warn_of_unused_command
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.ddp.bucket_layout import Bucket
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.state.replica import describe

logger = logging.getLogger(__name__)
# Prefer the newer name of this collective, because the older one warns in versions that have both.
all_gather = dist.all_gather_single if hasattr(dist, "all_gather_single") else dist.all_gather_into_tensor


class GradientHookState:
    """Base class of the hook states.

    Subclasses enter `_agreed` in their constructor and implement `identity` and `describe`.

    Attributes:
        step: The number of backward passes whose gradients were exchanged.
        monitor: The `Monitor` that receives the records, which are of kind "gradient".
        rank: This worker's rank.
        size: The number of workers.
        group: The process group, or None for the default group.
    """

    hook = "hook"
    """The name of the hook function, for error and log messages."""

    warmup_steps: int = 0
    """The number of initial backward passes that use a plain all-reduce."""

    memories: tuple[str, ...] = ()
    """The names of the tensors kept per parameter. Each has its shape, is at least float32 and starts at zero."""

    _judge: int = 0
    """The rank that logs a warning if it sends at least as many bytes as an all-reduce would."""

    def __init__(
        self,
        model: nn.Module | None = None,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | None = None,
    ) -> None:
        check_group(process_group)
        name = type(self).__name__
        if not dist.is_initialized():
            raise ConfigError(
                f"torch.distributed must be initialized before {name} is created. Call init_process_group() first."
            )
        warn_of_unused_command(name, {})
        self.monitor = Monitor(sinks)
        self.step = 0
        self._adopt(model, process_group)

    def _adopt(self, model: nn.Module | None, process_group: dist.ProcessGroup | None) -> None:
        """Attach the model and process group, and reset the memories and traffic counters."""
        model = getattr(model, "_orig_mod", model)
        if isinstance(model, DistributedDataParallel):
            group = model.process_group
            model = model.module
            process_group = process_group or (None if group is dist.group.WORLD else group)
        self.group: dist.ProcessGroup | None = process_group
        self._named: dict[str, Tensor] | None = None
        if model is not None:
            self._named = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._index: dict[Tensor, int] = {p: index for index, p in enumerate((self._named or {}).values())}
        self._memory: dict[Tensor, dict[str, Tensor]] = {}
        self._sent = 0
        self._received = 0
        self._allreduce_bytes = 0
        self._seconds = 0.0

    @contextmanager
    def _agreed(self) -> Iterator[dict[str, str]]:
        """Yield a fingerprint that is compared across all workers when the block ends. This is a collective."""
        transport = DistributedTransport(self.group, cpu_only=True)
        self.rank = transport.rank
        self.size = transport.size
        try:
            with agreement(transport) as fingerprint:
                fingerprint.update(describe(self._named or {}))
                yield fingerprint
        finally:
            transport.close()

    # -- parameters --------------------------------------------------------------------------------------------

    def index_of(self, parameter: Tensor) -> int:
        """Return a parameter's index, which is the same on all workers.

        The index is the position in the model or, without a model, the order in which DDP first passes the parameters.
        """
        if self._named is not None and parameter not in self._index:
            raise ConfigError(
                "model must contain every parameter that the hook receives, got an unknown one of shape "
                f"{tuple(parameter.shape)}. Pass the DDP model that the hook is registered on."
            )
        return self._index.setdefault(parameter, len(self._index))

    def memory_of(self, parameter: Tensor) -> dict[str, Tensor]:
        """Return this worker's memories of a parameter by name, in the parameter's shape and memory format."""
        if parameter not in self._memory:
            self.index_of(parameter)
            dtype = wide(parameter.dtype)
            self._memory[parameter] = {
                name: torch.zeros_like(parameter, dtype=dtype, requires_grad=False) for name in self.memories
            }
        return self._memory[parameter]

    # -- records -----------------------------------------------------------------------------------------------

    def account(self, bucket: Bucket, sent: int, received: int, seconds: float) -> None:
        """Count a bucket's traffic, and emit a record after the last bucket of a backward pass."""
        self._sent += sent
        self._received += received
        self._allreduce_bytes += ring_all_reduce_bytes(bucket.buffer().nbytes, self.size)
        self._seconds += seconds
        if not bucket.is_last():
            return
        reference = self._allreduce_bytes
        record = RoundRecord(
            "gradient", self.step, -1, {-1: self._sent}, {-1: self._received}, reference, self._seconds
        )
        if self._sent >= reference and self.rank == self._judge and self.step == self.warmup_steps + 1:
            logger.warning(
                "%s sends %d bytes per backward pass, while an all-reduce would send %d: %s does not reduce traffic "
                "with %d workers.",
                *(self.hook, self._sent, reference, self.describe(), self.size),
            )
        self._sent = 0
        self._received = 0
        self._allreduce_bytes = 0
        self._seconds = 0.0
        self.monitor.emit(record)

    def describe(self) -> str:
        """Return a description of what the hook sends, for log messages."""
        raise NotImplementedError

    # -- saving ------------------------------------------------------------------------------------------------

    def identity(self) -> dict[str, Any]:
        """Return the settings, as numbers and strings, that a saved state must share with this one."""
        raise NotImplementedError

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's memories and counters. They differ between workers, so save one file per rank."""
        return {**self._full_identity(), "step": self.step, **self._by_name()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. Every rank must load its own.

        Raises:
            ConfigError: If the state has a different configuration, rank, world size or model. Nothing is modified in
                that case.
        """
        for field, value in self._full_identity().items():
            if state_dict.get(field) != value:
                raise ConfigError(
                    f"{field} must be {value!r} in the saved state, got {state_dict.get(field)!r}. Load a state with "
                    "the same configuration and rank, or load none to start from a zero state."
                )
        memories = self._by_name()
        for kind, current in memories.items():
            saved = state_dict[kind]
            for name in [*current, *(name for name in saved if name not in current)]:
                saved_shape = tuple(saved[name].shape) if name in saved else "nothing"
                model_shape = tuple(current[name].shape) if name in current else "nothing"
                if saved_shape != model_shape:
                    raise ConfigError(
                        f"{kind} of {name} must match the model, which has {model_shape}, got {saved_shape} in the "
                        "saved state."
                    )
        for kind, current in memories.items():
            for name, memory in current.items():
                memory.copy_(state_dict[kind][name])
        self.step = state_dict["step"]

    def _full_identity(self) -> dict[str, Any]:
        return {**self.identity(), "workers": self.size, "rank": self.rank}

    def _by_name(self) -> dict[str, dict[str, Tensor]]:
        """Return the memories, keyed by kind and then by parameter name."""
        if not self.memories or self.size == 1:
            return {kind: {} for kind in self.memories}
        if self._named is None:
            raise ConfigError(
                f"model must be given to save the {self.memories[0]}, which are stored by parameter name. Use "
                f"{type(self).__name__}(..., model=ddp_model)."
            )
        return {kind: {name: self.memory_of(p)[kind] for name, p in self._named.items()} for kind in self.memories}

    # -- copying -----------------------------------------------------------------------------------------------

    # Attributes that belong to this process and are not pickled.
    _UNPICKLED: tuple[str, ...] = ("group", "monitor", "_named", "_index", "_memory")

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle, without the process group, sinks and model, which `bind` attaches later."""
        kept = {name: value for name, value in self.__dict__.items() if name not in self._UNPICKLED}
        return {**kept, "_unbound": self.state_dict()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._adopt(None, None)
        self.monitor = Monitor(())

    def bind(self, model: nn.Module, sinks: Iterable[Callable[[RoundRecord], object]] = ()) -> None:
        """Attach a pickled or deep-copied state to the DDP model that its hook is registered on.

        This is a collective.
        """
        self._adopt(model, None)
        self.monitor = Monitor(sinks)
        with self._agreed() as fingerprint:
            fingerprint.update({field: repr(value) for field, value in self.identity().items()})
            self.load_state_dict(self.__dict__.pop("_unbound"))

    def check_bound(self) -> None:
        """Raise a `ConfigError` if this state is a copy that has not been bound to a model."""
        if "_unbound" in self.__dict__:
            raise ConfigError(f"A copied {type(self).__name__} must be bound before use. Call bind(ddp_model) first.")


def all_reduced(buffer: Tensor, group: dist.ProcessGroup | None, size: int) -> torch.futures.Future[Tensor]:
    """Average a bucket over the workers in the same way as DDP, and return the result's future."""
    work = dist.all_reduce(buffer.div_(size), group=group, async_op=True)
    assert work is not None
    return work.get_future().then(lambda future: future.value()[0])


def flat(tensor: Tensor) -> Tensor:
    """Return a flat view of a tensor in memory order, which is also its order in a bucket."""
    return tensor.as_strided((tensor.numel(),), (1,))


def check_bucket(hook: str, buffer: Tensor) -> None:
    """Raise a `ConfigError` unless the bucket's gradients are dense and floating-point."""
    if buffer.layout != torch.strided or not buffer.is_floating_point():
        raise ConfigError(
            f"Gradients must be dense and floating-point with {hook}, got {buffer.layout} of {buffer.dtype}. Build "
            "embeddings with sparse=False."
        )
