"""Permanent `no_sync` for a DistributedDataParallel model, so that it never communicates on its own."""

from __future__ import annotations

from typing import Any

from torch.nn.parallel import DistributedDataParallel

from decent_opt._private_api import DDP_NO_SYNC
from decent_opt.errors import ConfigError


def disable_grad_sync(ddp: DistributedDataParallel) -> None:
    """Disable DDP's gradient all-reduce, its exchange of the used-parameter map and its buffer broadcast."""
    DDP_NO_SYNC.check()
    ddp.require_backward_grad_sync = False
    ddp.require_forward_param_sync = False
    ddp.broadcast_buffers = False
    if ddp.static_graph:
        DDP_NO_SYNC.check(ddp)  # Only such a model has the flag below.
        # A static graph queues one delayed all-reduce in its first backward pass regardless of the flags above.
        # It would fail, because the flags keep the `Reducer` from being prepared, so mark it as already queued.
        ddp._static_graph_delay_allreduce_enqueued = True
    ddp.join_hook = _no_join  # type: ignore[method-assign]
    if ddp.gradient_as_bucket_view and ddp.mixed_precision is None:
        # Gradients become views of the buckets only in a synchronized backward pass. The buckets would remain as a
        # separate model-sized allocation, although the user set this option to save memory.
        ddp.reducer = NoReducer()  # type: ignore[assignment]
        ddp.logger = None


def is_grad_sync_disabled(ddp: DistributedDataParallel) -> bool:
    """Return whether `disable_grad_sync` was called on this model."""
    return ddp.join_hook is _no_join


class NoReducer:
    """A no-op replacement for DDP's `Reducer`.

    Dropping the real one frees its buckets and autograd hooks, but DDP still calls these methods.
    """

    def _rebuild_buckets(self) -> bool:
        return False

    def prepare_for_backward(self, outputs: list[Any]) -> None:
        """Do nothing, because no gradients are reduced."""


def _no_join(**_: Any) -> Any:
    """Raise a `ConfigError` in place of DDP's `join_hook`, whose collectives no other rank would match."""
    raise ConfigError("DDP's join() is not supported after decentralize(). Use `with optimizer.join(): ...` instead.")
