"""Where the gradients are in the flat buffer of a reduce-scatter, which has one row per owner.

An adapter builds the layout of a buffer once, and passes the same object in every call, because all plans depend on it.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.host import Bounds
from decent_opt.compression.tiles import Matrix, matrices_of_slice

# Buckets vary with the parameters that a pass uses, as in a mixture of experts, and then they rarely repeat.
LAYOUTS_PER_GRADIENT = 4


class Gradient(NamedTuple):
    """One parameter's gradient, without its values.

    Attributes:
        key: Identifies the parameter across micro-batches. It need not agree between ranks.
        sizes: For each rank, the number of elements that it owns. They are consecutive in a tensor of this `shape`.
        accumulation_dtype: The dtype in which the framework sums micro-batches.
        is_exact: Whether it must be neither quantized nor rounded, because other groups keep equal copies.
    """

    key: Hashable
    shape: tuple[int, ...]
    sizes: tuple[int, ...]
    accumulation_dtype: torch.dtype
    is_exact: bool = False


class FlatPart(NamedTuple):
    """One parameter's place in a flat buffer, which the framework cuts into equal shards at any element."""

    key: Hashable
    offset: int
    shape: tuple[int, ...]
    is_exact: bool = False

    def clamp(self, element: int) -> int:
        """Return how many of its elements precede an element of the buffer."""
        return min(max(element - self.offset, 0), math.prod(self.shape))


def matrices_of_parts(parts: Iterable[FlatPart], first: int, numel: int) -> dict[Matrix, Hashable]:
    """Locate the parameters, with their keys, in the shard of a flat buffer that begins at element `first`."""
    matrices: dict[Matrix, Hashable] = {}
    for part in parts:
        start = part.clamp(first)
        shape = (math.prod(part.shape),) if part.is_exact else part.shape  # The all-reduce sends vectors exactly.
        found = matrices_of_slice(shape, start, part.clamp(first + numel), part.offset + start - first)
        matrices |= dict.fromkeys(found, part.key)
    return matrices


class BufferLayout:
    """A buffer in which each owner's row has its shards of these gradients in order, possibly with gaps.

    Args:
        widths: The length of each row.
        offsets: Returns where each gradient's shard begins in an owner's row.
    """

    def __init__(
        self,
        gradients: Sequence[Gradient],
        dtype: torch.dtype,
        widths: Sequence[int],
        offsets: Callable[[int], Iterable[int]],
    ) -> None:
        self.gradients = gradients
        self.dtype = dtype
        self.offsets = offsets
        self.bounds: Bounds = list(accumulate(widths, initial=0))
        if min(widths) == max(widths) > 0:
            self.bounds = range(0, sum(widths) + 1, widths[0])
        self.nbytes = sum(sum(gradient.sizes) for gradient in gradients) * dtype.itemsize
        self.by_key = {gradient.key: (gradient, dtype) for gradient in gradients}

    @classmethod
    def packed(cls, gradients: Sequence[Gradient], dtype: torch.dtype) -> BufferLayout:
        """Return the layout without gaps."""
        rows = list(zip(*(gradient.sizes for gradient in gradients), strict=True))
        return cls(gradients, dtype, list(map(sum, rows)), lambda owner: accumulate(rows[owner][:-1], initial=0))

    @classmethod
    def padded(cls, gradients: Sequence[Gradient], dtype: torch.dtype) -> BufferLayout:
        """Return the layout in which each shard is padded to the largest one of its gradient."""
        *offsets, width = accumulate((max(gradient.sizes) for gradient in gradients), initial=0)
        return cls(gradients, dtype, [width] * len(gradients[0].sizes), lambda owner: offsets)

    @classmethod
    def flat(
        cls,
        parts: Sequence[FlatPart],
        ranks: int,
        width: int,
        dtype: torch.dtype,
        accumulation_dtype: torch.dtype | None = None,
    ) -> BufferLayout:
        """Return the layout of a flat buffer, of which each rank owns `width` consecutive elements."""
        gradients = []
        for part in parts:
            cuts = (part.clamp(rank * width) for rank in range(ranks + 1))
            sizes = tuple(stop - start for start, stop in pairwise(cuts))
            gradients.append(Gradient(part.key, part.shape, sizes, accumulation_dtype or dtype, part.is_exact))
        return cls(gradients, dtype, [width] * ranks, lambda owner: [max(0, p.offset - owner * width) for p in parts])

    def row(self, buffer: Tensor, owner: int) -> Tensor:
        """Return an owner's row of a buffer."""
        return buffer[self.bounds[owner] : self.bounds[owner + 1]]

    def spans(self, owner: int) -> list[tuple[int, int]]:
        """Return the start and stop of each gradient's shard in an owner's row."""
        starts = zip(self.offsets(owner), self.gradients, strict=True)
        return [(start, start + gradient.sizes[owner]) for start, gradient in starts]


class LayoutCache[Entry]:
    """Caches a function, and evicts the least recently used results once the average gradient is in too many.

    Args:
        layout_in: Returns the layout of a result that is not itself one.
    """

    def __init__(self, make: Callable[..., Entry], layout_in: Callable[[Any], BufferLayout] = lambda one: one) -> None:
        self._make = make
        self._layout_in = layout_in
        self._entries: OrderedDict[Hashable, Entry] = OrderedDict()
        self._keys: set[Hashable] = set()  # of all gradients so far
        self._gradients = 0  # summed over the entries

    def __call__(self, *arguments: Hashable) -> Entry:
        if arguments in self._entries:
            self._entries.move_to_end(arguments)
            return self._entries[arguments]
        entry = self._entries[arguments] = self._make(*arguments)
        keys = self._layout_in(entry).by_key
        self._keys.update(keys)
        self._gradients += len(keys)
        while self._gradients > LAYOUTS_PER_GRADIENT * len(self._keys):
            _, oldest = self._entries.popitem(last=False)
            self._gradients -= len(self._layout_in(oldest).by_key)
        return entry

    def clear(self) -> None:
        """Drop all results."""
        self._entries.clear()
        self._keys.clear()
        self._gradients = 0
