"""Which model is to be seen while it trains: the workers' average where somebody looks, each one's own elsewhere."""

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
    """Shows the workers' average inside a block. Every rank enters and leaves the same blocks.

    What is changed inside a block, for example by a callback that loads other weights, stays changed after it: a plain
    Trainer would train on from there, too.

    Args:
        model: the one that is looked at.
        averaged: `Decentralized.averaged`, or the one of a DeepSpeed engine.
        step: how many steps the worker has taken.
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
        """Show the average inside the block; inside another one, or if all have met, it is shown already."""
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
        """Inside a block of `average` each worker has its own model again, to save it and to go on from it later."""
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
        """Do all workers hold the average, and not their own models?"""
        return self._met_at == self._step()

    def meet(self, consensus_: Callable[[], None]) -> None:
        """All workers go on from their average, once a step."""
        if not self.are_equal:
            self._hide()
            consensus_()
            self._met_at = self._step()

    def close(self) -> None:
        """The workers are equal from here on."""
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
        """Say, once, that somebody takes one worker's model for the result of all."""
        if self._block is not None or self._own_is_wanted or self._warned or self.are_equal:
            return
        if module is self.model:
            self._warned = True
            logger.warning(
                "state_dict() was called on one worker's own model, and the others' differ; `with "
                "trainer.consensus_model():`, entered on all ranks, shows their average"
            )


class _Reads:
    """A hook of `state_dict` that tells `Shown`. Copies and pickles of the model take one along that tells nobody."""

    def __init__(self, shown: AveragedView | None = None) -> None:
        self.shown = shown

    def __call__(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        if self.shown is not None:
            self.shown.note_read(module)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Reads, ()


def values_of(model: nn.Module) -> dict[str, Tensor]:
    """Name -> parameter or buffer."""
    return {name: t.detach() for name, t in (*model.named_parameters(), *model.named_buffers())}


def fingerprints(model: nn.Module) -> dict[str, int]:
    """Name -> a number that changes with the values."""
    return checksums(values_of(model))
