"""The sharded gradients that lack the parts which other hosts hold for them, under the option `micro_batches`.

FSDP1 sums a unit's micro-batches in one tensor, which it passes between several attributes, and of which the original
parameters' gradients are views. Adding the missing parts to that tensor in place completes all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.layout import BufferLayout
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.integrations._internal.fsdp1.flat_parameters import trained_keys
from decent_opt.integrations._internal.fsdp1.grad_access import GradientWatch, can_watch


class _Sum(NamedTuple):
    """A unit's sum over the micro-batches so far.

    Attributes:
        factor: What FSDP1 multiplies the result of a reduce-scatter by.
        stream: The stream of its reductions.
        layout: That of its latest reduction, which includes every parameter that still has a held part.
    """

    shard: Tensor
    factor: float
    stream: Any
    layout: BufferLayout


class IncompleteGradients:
    """Those of one model.

    Args:
        on_access: Runs before the script sees one of them.
    """

    def __init__(self, on_access: Callable[[], None]) -> None:
        self._watch = GradientWatch(on_access)
        self._sums: dict[Any, _Sum] = {}  # by handle

    def __contains__(self, handle: Any) -> bool:
        return handle in self._sums

    def shards(self) -> Iterator[Tensor]:
        """Yield the sums, to each of which this object has one reference."""
        return (one.shard for one in self._sums.values())

    def add(self, unit: Any, layout: BufferLayout) -> None:
        """Note that a unit's reduction, which has just run on the current stream, has left out the other hosts."""
        handle = unit._handle
        shard = handle.sharded_grad
        stream = torch.get_device_module(shard.device).current_stream(shard.device)
        self._sums[handle] = _Sum(shard, 1 / unit._gradient_postdivide_factor, stream, layout)
        self._watch.add(watched_parameters(handle))

    def forget_frozen(self, handle: Any) -> set[Hashable]:
        """Return the keys of a unit's parameters that were frozen after its reduction, and forget it if all were."""
        keys = set(self._sums[handle].layout.by_key)
        frozen = keys - trained_keys(handle)
        if frozen == keys:
            del self._sums[handle]
        return frozen

    @torch.inference_mode(False)
    @torch.no_grad()
    def complete(self, sharded: ShardedCollectives, device: torch.device) -> None:
        """Send all that is held, and add what arrives. Collective."""
        if not self._sums:
            return
        places: dict[Hashable, tuple[Tensor, float]] = {}
        for handle in self._sums:
            shard, factor, stream, layout = self._sums[handle]
            for gradient, (start, stop) in zip(layout.gradients, layout.spans(handle.rank), strict=True):
                places[gradient.key] = shard[start:stop], factor
        self.clear()

        # All units share one stream for reductions, which may still be running if a backward hook is the reader.
        module = torch.get_device_module(device)
        current = module.current_stream(device)
        stream.wait_stream(current)
        with module.stream(stream):
            for key, part in sharded.send_held():
                values, factor = places[key]
                values.add_(part, alpha=factor)
        current.wait_stream(stream)

    def clear(self) -> None:
        """Forget the gradients, because nothing is held any longer."""
        self._watch.clear()
        self._sums.clear()


def why_cannot_hold(unit: Any) -> str | None:
    """Return the setting with which a unit has to reduce across hosts in every micro-batch, if it has one."""
    handle = unit._handle
    strategy = unit.sharding_strategy.name
    obstacles = {
        # The others all-reduce.
        f"the sharding strategy {strategy}": strategy not in ("FULL_SHARD", "SHARD_GRAD_OP"),
        # With these, FSDP1 overwrites, replaces or consumes its sum after each micro-batch.
        "CPU offloading": unit.cpu_offload.offload_params,
        "keep_low_precision_grads": unit.mixed_precision.keep_low_precision_grads,
        "an optimizer in the backward pass": handle._has_optim_in_backward,
        # A frozen parameter's sum then survives on those ranks whose shard also has a trained parameter.
        "FSDP_SKIP_WRITEBACK_CHECK": handle._skip_writeback_check and handle.flat_param._params is not None,
        # It divides by factors of its own.
        "a communication hook": unit._comm_hook is not None,
        "a subclass of Parameter": not all(map(can_watch, watched_parameters(handle))),
    }
    return next((setting for setting, applies in obstacles.items() if applies), None)


def can_defer(unit: Any) -> bool:
    """Return whether a unit only divides, casts and accumulates the result of its collectives."""
    handle = unit._handle
    uses_result = unit.cpu_offload.offload_params or handle._has_optim_in_backward or unit._comm_hook is not None
    return handle.uses_sharded_strategy and not uses_result and all(map(can_watch, watched_parameters(handle)))


def watched_parameters(handle: Any) -> Iterator[Tensor]:
    """Yield the trained parameters, also those whose shard is empty here, so that all ranks notice the same access."""
    yield handle.flat_param
    yield from (parameter for parameter in handle.flat_param._params or () if parameter.requires_grad)
