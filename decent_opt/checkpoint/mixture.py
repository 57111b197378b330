"""Warn when a program saves one worker's model as if it were the result of all workers.

`torch.save(model.state_dict())`, `save_pretrained` and torch's `dcp.save` all call the model's `state_dict`. Between
rounds, each worker has different parameters, and `dcp.save` even combines layers of different workers into one model.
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


def watch(model: nn.Module, optimizer: Decentralized) -> None:
    """Warn once if the model's `state_dict` is called while the replicas differ."""
    stop_watching(model)
    _handles[model] = model.register_state_dict_pre_hook(_Reads(optimizer))


def stop_watching(model: nn.Module) -> None:
    """Remove the warning from a model, for callers that issue their own."""
    if (handle := _handles.pop(model, None)) is not None:
        handle.remove()


def _differs(optimizer: Decentralized) -> bool:
    """Return whether this worker's replica may differ from the others."""
    if optimizer.allreduce_worker is not None:
        return False
    warmed_up: int = optimizer.param_groups[0][WARMUP]
    return not optimizer.rounds.alone and optimizer.decent_step > max(optimizer.equal_at, warmed_up)


class _Reads:
    """The state dict hook that warns. Copies and pickles of the model get an inactive one."""

    def __init__(self, optimizer: Decentralized | None = None) -> None:
        self.optimizer = None if optimizer is None else weakref.ref(optimizer)

    def __call__(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        optimizer = None if self.optimizer is None else self.optimizer()
        if optimizer is None or is_own_wanted() or not _differs(optimizer):
            return
        self.optimizer = None
        logger.warning(
            "state_dict() was called on one worker's own model, which differs from the other replicas. Save it inside "
            "`with optimizer.averaged():` on all ranks, or use decent_opt.checkpoint to resume training later."
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return _Reads, ()
