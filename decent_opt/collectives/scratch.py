"""Bound the staging memory of collectives: group their work into batches, and reuse the memory for messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor

from decent_opt.native import gpu


class Scratch:
    """One growing byte buffer per device and stream.

    The allocator cannot reuse a tensor that NCCL has sent or received until the transfer has finished. The host runs
    ahead of a slow network, so fresh tensors would pile up for all buckets of a step. Reuse in stream order is safe.
    """

    def __init__(self) -> None:
        self._buffers: dict[object, Tensor] = {}

    def take(self, like: Tensor, nbytes: int) -> Tensor:
        """Return uninitialized bytes on the device of `like`. They are valid until the next call."""
        key = like.device, gpu.current_stream(like.device)
        if key not in self._buffers or self._buffers[key].shape[0] < nbytes:
            self._buffers.pop(key, None)  # free it before allocating the larger one
            with torch.inference_mode(False):  # Training may reuse what an evaluation has allocated.
                self._buffers[key] = like.new_empty(nbytes, dtype=torch.uint8)
        return self._buffers[key][:nbytes]

    def clear(self) -> None:
        """Release the memory."""
        self._buffers.clear()


def batched[Item](items: Iterable[Item], size_of: Callable[[Item], int], limit: int) -> Iterator[list[Item]]:
    """Yield runs of items whose sizes add up to at most `limit`. A larger item forms a batch by itself."""
    batch: list[Item] = []
    total = 0
    for item in items:
        if batch and total + size_of(item) > limit:
            yield batch
            batch = []
            total = 0
        batch.append(item)
        total += size_of(item)
    if batch:
        yield batch
