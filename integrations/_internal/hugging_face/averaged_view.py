"""Temporarily replace a worker's local model with the average of all workers, for evaluation and saving."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.replica.checksums import checksums


class AveragedView:
    """Switch a model between its local values and the average over all workers.

    Every rank must enter and leave the same contexts. Changes made to the averaged model, for example by a callback
    that loads other weights, persist after the context exits, because a plain Trainer would also continue from them.

    Args:
        model: The model to switch.
        averaged: `Decentralized.averaged`, or the same method of a DeepSpeed engine.
        step: Returns the number of steps that this worker has taken.
    """

    def __init__(
        self,
        model: nn.Module,
        averaged: Callable[[], AbstractContextManager[None]],
        step: Callable[[], int],
    ) -> None:
        self.model = model
        self._averaged = averaged
        self._step = step
        self._synchronized_at = -1
        self._average_context: ExitStack | None = None
        self._entry_checksums: dict[str, int] = {}

    @contextmanager
    def average(self) -> Iterator[None]:
        """Hold the averaged model inside the context.

        This is a no-op if the context is nested or if the replicas are already equal.
        """
        if self._average_context is not None or self.are_equal:
            yield
            return
        self._enter_average()
        try:
            yield
        finally:
            self._exit_average()

    @contextmanager
    def own(self) -> Iterator[None]:
        """Restore the local model inside an `average` context, so that it can be saved for resuming."""
        was_averaged = self._average_context is not None
        self._exit_average()
        with own_is_wanted():
            yield
        if was_averaged:
            self._enter_average()

    @property
    def are_equal(self) -> bool:
        """Whether all replicas were permanently replaced by their average at the current step."""
        return self._synchronized_at == self._step()

    def average_replicas(self, consensus_: Callable[[], None]) -> None:
        """Permanently replace all replicas with their average by calling `consensus_`, at most once per step."""
        if not self.are_equal:
            self._exit_average()
            consensus_()
            self._synchronized_at = self._step()

    def _enter_average(self) -> None:
        block = ExitStack()
        block.enter_context(self._averaged())
        self._average_context = block
        self._entry_checksums = fingerprints(self.model)

    def _exit_average(self) -> None:
        if self._average_context is None:
            return
        now = fingerprints(self.model)
        tensors = values_of(self.model)
        names = [name for name in now if now[name] != self._entry_checksums.get(name)]
        changed = {name: tensors[name].to("cpu", copy=True) for name in names}
        self._average_context.close()
        self._average_context = None
        for name, value in changed.items():
            tensors[name].copy_(value)


def values_of(model: nn.Module) -> dict[str, Tensor]:
    """Return what this rank holds of the model's parameters and buffers, by name and detached."""
    free_gathered(model)
    named = (*model.named_parameters(), *model.named_buffers())
    return {name: values for name, tensor in named if (values := _local_part(tensor)).numel()}


def _local_part(tensor: Tensor) -> Tensor:
    """Return a tensor, or this rank's shard of it under ZeRO-3 and FSDP2."""
    values: Tensor = getattr(tensor, "ds_tensor", tensor).detach()
    return values.to_local() if isinstance(values, DTensor) else values


def fingerprints(model: nn.Module) -> dict[str, int]:
    """Return a checksum of each parameter and buffer, by name."""
    return checksums(values_of(model))
