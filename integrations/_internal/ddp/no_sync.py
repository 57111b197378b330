"""A DistributedDataParallel that sends nothing by itself, for good: what `no_sync` around everything would do."""

from __future__ import annotations

from typing import Any

from torch.nn.parallel import DistributedDataParallel

from decent_opt.errors import ConfigError


def silence(ddp: DistributedDataParallel) -> None:
    """Switch off the all-reduce of gradients, the map of used parameters and the broadcast of buffers."""
    ddp.require_backward_grad_sync = False
    ddp.require_forward_param_sync = False
    ddp.broadcast_buffers = False
    if ddp.static_graph:
        # A static graph queues one delayed all-reduce in its first backward pass, without asking the switches above,
        # and fails on the reducer that they kept from preparing it. Say that it is queued already.
        ddp._static_graph_delay_allreduce_enqueued = True
    ddp.join_hook = _no_join  # type: ignore[method-assign]
    if ddp.gradient_as_bucket_view and ddp.mixed_precision is None:
        # Gradients become views of the buckets in a synchronised backward pass only. The buckets would stay beside
        # them, as large as the model, for somebody who has set this because memory is short.
        ddp.reducer, ddp.logger = NoReducer(), None  # type: ignore[assignment]


class NoReducer:
    """In the place of a `Reducer`, which takes its buckets and its hooks along; DDP goes on to ask it."""

    def _rebuild_buckets(self) -> bool:
        return False

    def prepare_for_backward(self, outputs: list[Any]) -> None:
        """Nothing will be reduced."""


def _no_join(**_: Any) -> Any:
    """Stands before `DistributedDataParallel.join_hook`, whose collectives nobody would answer."""
    raise ConfigError("join: allowed after decentralize() is the optimizer's: `with optimizer.join(): ...`, got DDP's")
