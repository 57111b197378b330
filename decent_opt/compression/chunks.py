"""Partition a flat vector into chunks that share a scale, and group the chunks into segments that fit in a cache.

Both depend only on the layout and the chunk length, and are part of the wire format. The number of segments that are
processed at once depends on the device and is not part of it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache

import torch
from torch import Tensor

from decent_opt.compression.base import Layout

# Elements of a segment: 512 KiB of float32, a quarter of a core's L2 cache or less.
SEGMENT = 1 << 17
# Elements processed at once. On a CPU, four segments halve the call overhead and still mostly fit in the cache. Other
# devices are fastest with few large calls.
AT_ONCE_ON_CPU = 4 * SEGMENT
AT_ONCE = 1 << 24
# Signs are packed 32 to a word: a segment of whole words needs no padding.
WORD = 32


@dataclass(frozen=True)
class Stretch:
    """A sequence of consecutive segments of the same shape.

    Attributes:
        start: The index of the first element.
        chunk: The index of the first chunk.
        segments: The number of segments.
        rows: The number of chunks per segment.
        width: The number of elements per chunk.
    """

    start: int
    chunk: int
    segments: int
    rows: int
    width: int

    @property
    def size(self) -> int:
        """The number of elements per segment."""
        return self.rows * self.width

    @property
    def elements(self) -> slice:
        """The slice of the vector that the stretch covers."""
        return slice(self.start, self.start + self.segments * self.size)

    @property
    def chunks(self) -> slice:
        """The slice of all chunks that the stretch covers."""
        return slice(self.chunk, self.chunk + self.segments * self.rows)


@lru_cache(maxsize=256)
def stretches(layout: Layout, chunk: int) -> tuple[Stretch, ...]:
    """Partition a vector into chunks of at most `chunk` elements, each of whole rows or an equal part of a row.

    The last chunk of a run may be shorter, and then forms its own stretch.
    """
    found: list[Stretch] = []
    start = number = 0
    for numel, row in layout.runs:
        width = _width(row, chunk)
        whole, rest = divmod(numel, width)
        rows = _rows(width)
        for segments, height, wide in ((whole // rows, rows, width), (1, whole % rows, width), (1, 1, rest)):
            if segments * height * wide:
                found.append(Stretch(start, number, segments, height, wide))
                start, number = start + segments * height * wide, number + segments * height
    return tuple(found)


@lru_cache(maxsize=256)
def pieces(layout: Layout, chunk: int, device: str) -> tuple[Stretch, ...]:
    """Split the stretches into the pieces that are processed at once, each of at least one segment."""
    found: list[Stretch] = []
    for whole in stretches(layout, chunk):
        step = max(1, (AT_ONCE_ON_CPU if device == "cpu" else AT_ONCE) // whole.size)
        for first in range(0, whole.segments, step):
            found.append(
                replace(
                    whole,
                    start=whole.start + first * whole.size,
                    chunk=whole.chunk + first * whole.rows,
                    segments=min(step, whole.segments - first),
                )
            )
    return tuple(found)


@lru_cache(maxsize=256)
def table(layout: Layout, chunk: int) -> Tensor:
    """Return the stretches as an int64 table for compiled code, with one row (segments, rows, width) each."""
    rows = [(stretch.segments, stretch.rows, stretch.width) for stretch in stretches(layout, chunk)]
    return torch.tensor(rows, dtype=torch.int64).view(-1, 3)


def count(layout: Layout, chunk: int) -> int:
    """Return the number of chunks."""
    last = stretches(layout, chunk)[-1:]
    return last[0].chunks.stop if last else 0


def longest(layout: Layout, chunk: int) -> int:
    """Return the length of the longest chunk, or 1 for an empty vector."""
    return max((stretch.width for stretch in stretches(layout, chunk)), default=1)


def _width(row: int, chunk: int) -> int:
    if row <= chunk:
        return chunk // row * row
    fewest = -(-row // chunk)
    # Accept a few extra parts if that makes them equal. If no such split exists, chunks ignore the row boundaries.
    return next((row // parts for parts in range(fewest, fewest + fewest // 4 + 2) if row % parts == 0), chunk)


def _rows(width: int) -> int:
    """Return the number of chunks per segment: as many as fit, filling whole words if possible."""
    rows = max(1, SEGMENT // width)
    step = next(n for n in (1, 2, 4, 8, 16, 32) if n * width % WORD == 0)
    return rows - rows % step or rows
