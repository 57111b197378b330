"""Permanent `no_sync` for a DistributedDataParallel model, so that it never communicates on its own."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from weakref import ref

from torch.nn.parallel import DistributedDataParallel

from decent_opt._private_api import DDP_NO_SYNC
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.next_pass import NextPass, next_pass_of


def disable_grad_sync(ddp: DistributedDataParallel) -> None:
    """Disable DDP's gradient all-reduce, its exchange of the used-parameter map and its buffer broadcast."""
    DDP_NO_SYNC.check()
    ddp.require_backward_grad_sync = None  # type: ignore[assignment]  # off, but unlike inside `no_sync`
    ddp.require_forward_param_sync = False
    ddp.broadcast_buffers = False
    if ddp.static_graph:
        DDP_NO_SYNC.check(ddp)  # Only such a model has the flag below.
        # A static graph queues one delayed all-reduce in its first backward pass regardless of the flags above.
        # It would fail, because the flags keep the `Reducer` from being prepared, so mark it as already queued.
        ddp._static_graph_delay_allreduce_enqueued = True
    ddp.join_hook = _no_join  # type: ignore[method-assign]
    if ddp.mixed_precision is None:  # A script or a framework may set the flags again.
        _drop_reducer(ddp)


def _drop_reducer(ddp: DistributedDataParallel) -> None:
    """Free DDP's buckets and autograd hooks, so that it reduces no gradients even if its synchronization is on."""
    if not isinstance(vars(ddp)["reducer"], NoReducer):
        reducer = NoReducer(ddp)
        vars(ddp).update(reducer=reducer, logger=reducer)
        next_pass_of.update(dict.fromkeys(ddp.parameters(), reducer.next_pass))


def is_grad_sync_disabled(ddp: DistributedDataParallel) -> bool:
    """Return whether `disable_grad_sync` was called on this model."""
    return ddp.join_hook is _no_join


class NoReducer:
    """A no-op replacement for DDP's `Reducer` and its `Logger`, whose methods DDP and frameworks still call."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._ddp = ref(ddp)
        self.next_pass = NextPass()

    def _rebuild_buckets(self) -> None:
        """Tell the ranks of a host whether the script is outside `no_sync`. DDP calls this in each training pass."""
        self.next_pass.averages = getattr(self._ddp(), "require_backward_grad_sync", False) is not False

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None

    def _get_ddp_logging_data(self) -> SimpleNamespace:
        return SimpleNamespace(strs_map={}, ints_map={})


def _no_join(*_: Any, **__: Any) -> Any:
    """Raise a `ConfigError` in place of DDP's `join_hook`, whose collectives no other rank would match."""
    raise ConfigError("DDP's join() is not supported after decentralize(). Use `with optimizer.join(): ...` instead.")
