"""Warn when a program saves one worker's model as if it were the result of all workers.

`torch.save(model.state_dict())`, `save_pretrained` and torch's `dcp.save` all call the model's `state_dict`. Between
rounds, each worker has different parameters. The Trainer raises an error instead, and a sharded model averages them.
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from torch import nn

from decent_opt.local_steps.state.param_groups import STEP, WARMUP
from decent_opt.local_steps.worker import Worker
from decent_opt.optim.integration import Integration

logger = logging.getLogger(__name__)

_here = threading.local()
_handles: weakref.WeakKeyDictionary[nn.Module, Any] = weakref.WeakKeyDictionary()


class HasRounds(Protocol):
    """A `Decentralized` optimizer, a `GossipState`, or the `decent` of a DeepSpeed engine."""

    @property
    def rounds(self) -> object:
        """The worker."""

    @property
    def equal_at(self) -> int:
        """The step at which the replicas were last averaged."""


@contextmanager
def own_is_wanted() -> Iterator[None]:
    """Neither warn nor average inside the context, for code that reads a worker's own model on purpose."""
    before = is_own_wanted()
    _here.wanted = True
    try:
        yield
    finally:
        _here.wanted = before


def is_own_wanted() -> bool:
    """Return whether this thread is inside `own_is_wanted`."""
    return getattr(_here, "wanted", False)


def needs_average(owner: HasRounds) -> bool:
    """Return whether a state dict would now hold a replica that differs from the others, without being meant to."""
    rounds = owner.rounds
    if is_own_wanted() or not isinstance(rounds, Worker) or rounds.alone:
        return False
    return bool(rounds.group[STEP] > rounds.group[WARMUP] and rounds.group[STEP] != owner.equal_at)


def watch(model: nn.Module | None, owner: HasRounds, name: str = "optimizer") -> None:
    """Warn once if the model's `state_dict` is called while the replicas differ.

    Args:
        model: The model, or None if the script has passed only its optimizer. Then nothing warns.
        name: What the warning calls the object that has `averaged()`.
    """
    reference = weakref.ref(owner)
    has_warned = False

    def warn() -> None:
        nonlocal has_warned
        if not has_warned and (alive := reference()) is not None and needs_average(alive):
            has_warned = True
            logger.warning(
                "state_dict() was called on one worker's own model, which differs from the other replicas. Save it "
                "inside `with %s.averaged():` on all ranks, or use decent_opt.checkpoint to resume training later.",
                name,
            )

    if model is not None:
        before_state_dict(model, warn)


def before_state_dict(model: nn.Module, callback: Callable[[], None]) -> None:
    """Call a function whenever the model's `state_dict` begins, in place of any earlier one."""
    stop_watching(model)
    _handles[model] = model.register_state_dict_pre_hook(_Reads(callback))


def stop_watching(model: nn.Module) -> None:
    """Remove the function of `watch` or `before_state_dict` from a model."""
    if (handle := _handles.pop(model, None)) is not None:
        handle.remove()


class WatchingIntegration(Integration):
    """Connects the replicas of a plain module, and calls `watch` when local steps begin."""

    def hand_over_to_rounds(self, wrappers: list[Any]) -> None:
        watch(self.model, wrappers[-1])


class _Reads:
    """The state dict hook. Copies and pickles of the model get an inactive one."""

    def __init__(self, callback: Callable[[], None] | None = None) -> None:
        self._callback = callback

    def __call__(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        if self._callback is not None:
            self._callback()

    def __reduce__(self) -> tuple[Any, ...]:
        return _Reads, ()
