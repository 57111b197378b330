"""Temporarily replace a worker's local model with the average of all workers, for evaluation and saving."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn

from decent_opt.checkpoint.mixture import stop_watching
from decent_opt.state.checksums import checksums

logger = logging.getLogger(__name__)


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
        self, model: nn.Module, averaged: Callable[[], AbstractContextManager[None]], step: Callable[[], int]
    ) -> None:
        self.model, self._averaged, self._step = model, averaged, step
        self._met_at = -1
        self._block: ExitStack | None = None
        self._seen: dict[str, int] = {}
        self._own_is_wanted = self._warned = False
        stop_watching(model)
        self._reads = model.register_state_dict_pre_hook(_Reads(self))

    @contextmanager
    def average(self) -> Iterator[None]:
        """Hold the averaged model inside the context.

        This is a no-op if the context is nested or if the replicas are already equal.
        """
        if self._block is not None or self.are_equal:
            yield
            return
        self._show()
        try:
            yield
        finally:
            self._hide()

    @contextmanager
    def own(self) -> Iterator[None]:
        """Restore the local model inside an `average` context, so that it can be saved for resuming."""
        shown = self._block is not None
        self._hide()
        self._own_is_wanted = True
        try:
            yield
        finally:
            self._own_is_wanted = False
        if shown:
            self._show()

    @property
    def are_equal(self) -> bool:
        """Whether all replicas were permanently replaced by their average at the current step."""
        return self._met_at == self._step()

    def meet(self, consensus_: Callable[[], None]) -> None:
        """Permanently replace all replicas with their average by calling `consensus_`, at most once per step."""
        if not self.are_equal:
            self._hide()
            consensus_()
            self._met_at = self._step()

    def close(self) -> None:
        """Remove the `state_dict` hook, which is not needed once the replicas are equal."""
        self._reads.remove()

    def _show(self) -> None:
        block = ExitStack()
        block.enter_context(self._averaged())
        self._block, self._seen = block, fingerprints(self.model)

    def _hide(self) -> None:
        if self._block is None:
            return
        now, tensors = fingerprints(self.model), values_of(self.model)
        changed = {name: tensors[name].clone() for name in now if now[name] != self._seen.get(name)}
        self._block.close()
        self._block = None
        for name, value in changed.items():
            tensors[name].copy_(value)

    def note_read(self, module: nn.Module) -> None:
        """Warn once if `state_dict()` is called on a local model that differs from the other replicas."""
        if self._block is not None or self._own_is_wanted or self._warned or self.are_equal:
            return
        if module is self.model:
            self._warned = True
            logger.warning(
                "state_dict() was called on one worker's own model, and the others' differ; `with "
                "trainer.consensus_model():`, entered on all ranks, shows their average"
            )


class _Reads:
    """A `state_dict` pre-hook that notifies an `AveragedView`.

    Copies and pickles of the model get an inactive hook.
    """

    def __init__(self, shown: AveragedView | None = None) -> None:
        self.shown = shown

    def __call__(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        if self.shown is not None:
            self.shown.note_read(module)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Reads, ()


def values_of(model: nn.Module) -> dict[str, Tensor]:
    """Return the model's parameters and buffers by name, detached."""
    return {name: t.detach() for name, t in (*model.named_parameters(), *model.named_buffers())}


def fingerprints(model: nn.Module) -> dict[str, int]:
    """Return a checksum of each parameter and buffer, by name."""
    return checksums(values_of(model))
