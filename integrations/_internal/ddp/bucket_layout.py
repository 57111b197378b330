"""Replay of a saved run's bucket layout in the first backward pass after resuming.

Blocks are sampled per bucket. DDP rebuilds its buckets after the first backward pass, in the order in which gradients
became ready. A resumed run would therefore use different buckets than an uninterrupted run for one pass, and sample
different blocks. In that pass, buckets that differ from the saved layout are held until the last one arrives. Their
gradients are then regrouped and exchanged in the saved layout.
"""

# This module omits `from __future__ import annotations`, like the hook modules that import it.
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor

from decent_opt.errors import ConfigError

Gradient = torch.futures.Future[Tensor]
Start = Callable[["Bucket"], Gradient]


class Bucket(Protocol):
    """The part of DDP's `GradBucket` interface that the hooks use."""

    def index(self) -> int: ...
    def is_last(self) -> bool: ...
    def buffer(self) -> Tensor: ...
    def parameters(self) -> list[Tensor]: ...


@dataclass
class BucketAsSaved:
    """A bucket in the saved layout, filled with gradients from the current buckets."""

    place: int
    last: bool
    values: Tensor
    members: list[Tensor]

    def index(self) -> int:
        return self.place

    def is_last(self) -> bool:
        return self.last

    def buffer(self) -> Tensor:
        return self.values

    def parameters(self) -> list[Tensor]:
        return self.members


@dataclass
class BucketLayout:
    """The assignment of parameters to buckets.

    Attributes:
        now: The parameter indices of each bucket in the current or most recent backward pass. This is the layout to
            save.
        saved: The layout of the run that is being resumed, or None once the first backward pass is over.
    """

    now: list[list[int]] = field(default_factory=list)
    saved: list[list[int]] | None = None
    _held: list[tuple[Bucket, "torch.futures.Future[Tensor | Exception]"]] = field(default_factory=list)

    def start(self, bucket: Bucket, numbers: Sequence[int], start: Start) -> Gradient:
        """Start the exchange of a bucket, or hold it for regrouping, and return its gradient's future.

        Args:
            bucket: A bucket of the current backward pass.
            numbers: The indices of the bucket's parameters, in bucket order.
            start: A function that starts the exchange of a bucket.
        """
        if bucket.index() == 0:
            self.now = []
            self._held = []
        self.now.append(list(numbers))
        index = bucket.index()
        matches_saved = self.saved is None or (index < len(self.saved) and self.saved[index] == self.now[-1])
        if matches_saved and not self._held:
            if bucket.is_last():
                self.saved = None
            return start(bucket)
        buffer = bucket.buffer()
        devices: list[int | str | torch.device] = [buffer.device] if buffer.is_cuda else []
        outcome: torch.futures.Future[Tensor | Exception] = torch.futures.Future(devices=devices)
        self._held.append((bucket, outcome))
        if bucket.is_last():
            self._exchange(start)
        return outcome.then(unwrap)

    def _exchange(self, start: Start) -> None:
        """Exchange the held gradients in the saved layout, then complete the futures of the held buckets."""
        held = self._held
        saved = self.saved
        assert saved is not None
        self._held = []
        self.saved = None
        first = len(self.now) - len(held)
        slices: dict[int, tuple[Tensor, Tensor]] = {}
        for (bucket, _), numbers in zip(held, self.now[first:], strict=True):
            parameters = bucket.parameters()
            parts = bucket.buffer().split([p.numel() for p in parameters])
            slices.update(zip(numbers, zip(parameters, parts, strict=True), strict=True))
        if sorted(slices) != sorted(number for numbers in saved[first:] for number in numbers):
            raise ConfigError("model must have the same parameters in its DDP buckets as the saved state.")
        filled: list[tuple[list[Tensor], Tensor]] = []
        futures: list[Gradient] = []
        for index in range(first, len(saved)):
            members = [slices[number] for number in saved[index]]
            values = torch.cat([part for _, part in members])
            filled.append(([part for _, part in members], values))
            last = index == len(saved) - 1
            futures.append(start(BucketAsSaved(index, last, values, [p for p, _ in members])))

        def finish(done: Any) -> None:
            try:
                done.wait()  # Raises if any exchange failed.
                for (parts, _), future in zip(filled, futures, strict=True):
                    values = future.wait()  # Already complete; this only synchronizes the streams.
                    for part, value in zip(parts, values.split([part.numel() for part in parts]), strict=True):
                        part.copy_(value)
                for bucket, outcome in held:
                    outcome.set_result(bucket.buffer())
            except Exception as error:
                for _, outcome in held:
                    if not outcome.done():
                        outcome.set_result(error)

        torch.futures.collect_all(futures).add_done_callback(finish)


def unwrap(outcome: "torch.futures.Future[Tensor | Exception]") -> Tensor:
    """Return a future's value, or raise it if it is an exception.

    Errors are passed as values because `Future.set_exception` is visible only to Python code.
    """
    value = outcome.value()
    if isinstance(value, Exception):
        raise value
    return value
