"""A warning for whoever takes one worker's model for the result of all.

`torch.save(model.state_dict())`, `save_pretrained` and torch's `dcp.save` ask a model for its state. Between rounds
each worker has its own, and dcp even writes layers of different workers into one model.
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn

from decent_opt.optim import Decentralized
from decent_opt.state.param_groups import WARMUP

logger = logging.getLogger(__name__)

_here = threading.local()
_handles: weakref.WeakKeyDictionary[nn.Module, Any] = weakref.WeakKeyDictionary()


@contextmanager
def own_is_wanted() -> Iterator[None]:
    """Inside the block a worker's own model is what is to be saved."""
    before, _here.wanted = getattr(_here, "wanted", False), True
    try:
        yield
    finally:
        _here.wanted = before


def watch(model: nn.Module, optimizer: Decentralized) -> None:
    """Warn, once, when the model's state is asked for while the workers' models differ."""
    stop_watching(model)
    if optimizer.allreduce_worker is None or optimizer.defaulted_to_allreduce:  # the latter may load another method
        _handles[model] = model.register_state_dict_pre_hook(_Reads(optimizer))


def stop_watching(model: nn.Module) -> None:
    """Called by whoever warns in words of its own."""
    if (handle := _handles.pop(model, None)) is not None:
        handle.remove()


def _differs(optimizer: Decentralized) -> bool:
    """May this worker's model be another one than the others'?"""
    if optimizer.allreduce_worker is not None:
        return False
    warmed_up: int = optimizer.param_groups[0][WARMUP]
    return not optimizer.rounds.alone and optimizer.decent_step > max(optimizer.equal_at, warmed_up)


class _Reads:
    """The hook. Copies and pickles of the model take one along that says nothing."""

    def __init__(self, optimizer: Decentralized | None = None) -> None:
        self.optimizer = None if optimizer is None else weakref.ref(optimizer)

    def __call__(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        optimizer = None if self.optimizer is None else self.optimizer()
        if optimizer is None or getattr(_here, "wanted", False) or not _differs(optimizer):
            return
        self.optimizer = None
        logger.warning(
            "state_dict() was called on one worker's own model, which differs from the other replicas. Save it inside "
            "`with optimizer.averaged():` on all ranks, or use decent_opt.checkpoint to resume training later."
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return _Reads, ()
