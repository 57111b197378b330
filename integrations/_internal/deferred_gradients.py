"""Let the units of FSDP1 and FSDP2 share their transfers on a long link.

FSDP divides, casts and accumulates a unit's gradient right after its collective, which costs a round trip per unit.
Instead:

    1. the collective is queued with a copy of FSDP's buffer (`collectives/transfers.py`)
    2. FSDP continues with negative zeros, which leave every sum bit-identical
    3. when the result has arrived, at the latest at the end of the pass, the adapter divides, casts and adds it

The gradients therefore do not depend on the measured latency. Only a backward hook could see one between steps 2 and 3.
The ranks vote on that in each pass, and do not defer in the first steps, which show whether the script has such a hook.
If it first appears later, its access completes the gradients, and is thus collective. A gradient that the script has
kept can be read without any access, so the ranks do not defer while there is one (`kept_gradients.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.module_tracker import ModuleTracker

from decent_opt._debug import debug
from decent_opt.allreduce.sharded import fast_path
from decent_opt.allreduce.sharded.reduce_scatter import QuantizedReduceScatter
from decent_opt.collectives.buckets import Bucket, Sums
from decent_opt.compression.tiles import Matrix
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import Attachment

Collective = QuantizedReduceScatter | QuantizedAllReduce


class Watch(Protocol):
    """Reports when the script accesses the `.grad` of some parameters."""

    def add(self, parameters: Iterable[Tensor]) -> None: ...

    def clear(self) -> None: ...


@dataclass
class Result:
    """The buffer of a queued collective."""

    values: Tensor
    has_arrived: bool = False

    def arrive(self) -> None:
        """Note that the values are complete, in the order of the collective's stream."""
        self.has_arrived = True


Defer = Callable[[Tensor], Result]
"""Takes steps 1 and 2 for FSDP's buffer. The caller queues the collective, with `arrive` as its callback."""


class DeferredGradients:
    """The incomplete results of one of a model's collectives.

    Args:
        make_watch: Returns a watch that calls the given function.
        is_observed: Returns whether this rank's script may see a result without the watch noticing.
    """

    def __init__(
        self,
        attachment: Attachment,
        collective: Collective,
        make_watch: Callable[[Callable[[], None]], Watch],
        is_observed: Callable[[], bool],
    ) -> None:
        self._steps = attachment.steps
        self._device = attachment.device
        self._collective = collective
        self._watch = make_watch(self._on_access)
        self._is_observed = is_observed
        self._pending: deque[tuple[Result, Callable[[Tensor], None]]] = deque()
        self._stream: Any = None  # of the pending results
        self._defers: bool | None = None  # in this pass, once the ranks have voted
        self._reductions = 0  # in this pass
        self._passes = 0  # that had anything to combine
        self._was_accessed = False
        self._is_reducing = False
        attachment.replacements.on_undo(self._watch.clear)  # A failed pass may have left it on.

    @contextmanager
    def reduction(self, parameters: Iterable[Tensor], accumulate: Callable[[Tensor], None]) -> Iterator[Defer | None]:
        """Enclose FSDP's reduction of a unit, and yield None if its collective must complete at once. Collective.

        Args:
            accumulate: Takes step 3 for the result.
        """
        module = torch.get_device_module(self._device)

        def defer(buffer: Tensor) -> Result:
            if (stream := module.current_stream(self._device)) != self._stream and not buffer.is_cpu:
                self._complete()  # A model with several roots has streams for each.
            self._stream = stream
            result = Result(buffer.clone())
            buffer.fill_(-0.0)
            self._pending.append((result, accumulate))
            return result

        if self._defers is None:
            self._defers = self._agree_to_defer()
        self._reductions += 1
        with self._unwatched():
            yield defer if self._defers else None
        if self._pending:
            with module.stream(self._stream):
                self._accumulate_arrived()
        self._watch.add(parameters)

    def finish(self) -> None:
        """Complete all gradients for the current stream, and stop watching them. Collective."""
        self._watch.clear()
        self._complete()

    def end_pass(self) -> None:
        """Run `finish`, and vote again before the next reduction."""
        self.finish()
        self._passes += self._reductions > 1
        self._reductions = 0
        self._defers = None

    def _agree_to_defer(self) -> bool:
        if self._passes < fast_path.STRICT_STEPS:
            return False
        # A step may have many passes. The count stays 0 for a script that updates its weights by hand.
        is_early = 0 < self._steps.completed < fast_path.STRICT_STEPS
        objects = is_early or self._was_accessed or self._is_observed()
        debug("vote against deferring gradients: %s", objects)
        return not self._collective.on_any_rank(objects)

    @torch.compiler.disable
    @torch.inference_mode(False)
    def _on_access(self) -> None:
        if not self._is_reducing:
            self._was_accessed |= ModuleTracker().is_bw  # Otherwise the script cleans up after a failed pass.
            if self._pending:
                self._collective.check_collective_access()
                self.finish()

    def _complete(self) -> None:
        if self._stream is None:
            return
        module = torch.get_device_module(self._device)
        with module.stream(self._stream):
            self._collective.finish()
            self._accumulate_arrived()
        module.current_stream(self._device).wait_stream(self._stream)
        self._stream = None

    @torch.no_grad()
    def _accumulate_arrived(self) -> None:
        with self._unwatched():
            while self._pending and self._pending[0][0].has_arrived:
                result, accumulate = self._pending.popleft()
                accumulate(result.values)

    @contextmanager
    def _unwatched(self) -> Iterator[None]:
        """Ignore the accesses of FSDP and of the adapter."""
        was_reducing = self._is_reducing
        self._is_reducing = True
        try:
            yield
        finally:
            self._is_reducing = was_reducing


def long_links(attachment: Attachment) -> list[Collective]:
    """Return a model's collectives that may defer their results, in the same order on all ranks."""
    if attachment.config.micro_batches == 1:  # the option with which `.grad` is never collective
        return []
    links: list[Collective] = [one.gradients for one in attachment.sharded.active if one.gradients.is_long_link]
    if attachment.state.has_replicas and attachment.allreduce.combines:
        links.append(attachment.allreduce)
    return links


def all_reduce_(
    allreduce: QuantizedAllReduce,
    buffer: Tensor,
    runs: Sequence[Mapping[Matrix, Hashable]],
    defer: Defer | None,
    is_sum: bool,
    sums: Sums | None = None,
) -> None:
    """Replace a unit's gradients with their mean or their sum over the replicas.

    Args:
        runs: The matrices in the buffer, with their parameters. Only padding lies between those of one run.
        sums: As in `Bucket`.
    """
    result = Result(buffer) if defer is None else defer(buffer)

    def complete() -> None:
        if is_sum:
            result.values.mul_(allreduce.size)
        result.arrive()

    if defer is not None and len(runs) == 1 and allreduce.combines:
        keys = list(runs[0].values())
        allreduce.add(Bucket(result.values, list(runs[0]), keys, then=complete, is_copy=True, overlaps=True))
        return
    for run in runs or [{}]:
        allreduce.add(Bucket(result.values, list(run), list(run.values()), sums))
    allreduce.finish()
    complete()
