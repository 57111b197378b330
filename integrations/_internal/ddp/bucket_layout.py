"""Replay of a saved run's bucket layout in the first backward pass after resuming.

`block_sparse_hook` samples blocks per bucket. DDP rebuilds its buckets after the first backward pass, in the order in
which gradients became ready. A resumed run would therefore use different buckets than an uninterrupted run for one
pass, and sample different blocks. In that pass, buckets that differ from the saved layout are held until the last one
arrives. Their gradients are then regrouped and exchanged in the saved layout.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.errors import ConfigError

Gradient = torch.futures.Future[Tensor]


@dataclass
class BucketLayout:
    """The assignment of parameters to buckets.

    Attributes:
        now: The parameter indices of each bucket in the current or most recent backward pass.
        saved: The layout of the run that is being resumed, or None once the first backward pass is over.
    """

    now: list[list[int]] = field(default_factory=list)
    saved: list[list[int]] | None = None
    _held: list[tuple[dist.GradBucket, Gradient]] = field(default_factory=list)

    def start(self, bucket: dist.GradBucket, indices: Sequence[int], start: Callable[[Any], Gradient]) -> Gradient:
        """Start the exchange of a bucket, or hold it for regrouping, and return its gradient's future.

        Args:
            bucket: A bucket of the current backward pass.
            indices: The indices of the bucket's parameters, in bucket order.
            start: Starts the exchange of a bucket. With the last one, it waits for all of them.
        """
        if bucket.index() == 0:
            self.now = []
            self._held = []
        self.now.append(list(indices))
        saved = self.saved
        if bucket.is_last():
            self.saved = None
        if saved is None or saved[: len(self.now)] == self.now:
            return start(bucket)
        buffer = bucket.buffer()
        future: Gradient = torch.futures.Future(devices=[] if buffer.is_cpu else [buffer.device])
        self._held.append((bucket, future))
        if bucket.is_last():
            self._exchange_held(saved, start)
        return future

    def _exchange_held(self, saved: list[list[int]], start: Callable[[Any], Gradient]) -> None:
        """Exchange the held gradients in the saved layout, then complete the futures of the held buckets."""
        held = self._held
        self._held = []
        first = len(self.now) - len(held)
        parameters: dict[int, Tensor] = {}
        gradients: dict[int, Tensor] = {}
        for (bucket, _), indices in zip(held, self.now[first:], strict=True):
            parameters.update(zip(indices, bucket.parameters(), strict=True))
            gradients.update(zip(indices, bucket.buffer().split([p.numel() for p in bucket.parameters()]), strict=True))
        if sorted(gradients) != sorted(index for indices in saved[first:] for index in indices):
            raise ConfigError("model must have the same parameters in its DDP buckets as the saved state.")
        results: list[Tensor] = []
        for place, indices in enumerate(saved[first:], first):
            values = torch.cat([gradients[index] for index in indices])
            start(_SavedBucket(place, place == len(saved) - 1, values, [parameters[index] for index in indices]))
            results += values.split([len(gradients[index]) for index in indices])
        torch._foreach_copy_([gradients[index] for indices in saved[first:] for index in indices], results)
        for bucket, future in held:
            future.set_result(bucket.buffer())


@dataclass
class _SavedBucket:
    """Stands in for DDP's `GradBucket`, with the gradients of a bucket in the saved layout."""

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
