"""Which rank reduces which tiles in the quantized all-reduce."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import torch

from decent_opt.collectives.scratch import batched
from decent_opt.compression.hadamard import MessageLayout
from decent_opt.compression.tiles import Matrix, bands_of, tiles_of


@dataclass(frozen=True)
class Partition:
    """The division of one exchange, first among the ranks of a host and then among the hosts.

    Attributes:
        spans: For each rank of a host, the elements of the buffer that it averages across hosts.
        numel: The number of elements in this rank's span, without gaps.
        layout: The message that holds this rank's span.
        shares: The parts of that message, one per reducer.
        share_bytes: The position of each share in the message.
    """

    spans: list[slice]
    numel: int
    layout: MessageLayout
    shares: list[MessageLayout]
    share_bytes: list[slice]


def partition(
    bands: Sequence[Matrix], bits: int, dtype: torch.dtype, workers: int, local_rank: int, host_size: int
) -> Partition:
    """Divide the bands evenly among the ranks of a host, and this rank's tiles evenly among the workers."""
    ends = list(accumulate((band.numel for band in bands), initial=0))
    by_rank = [bands[start:stop] for start, stop in pairwise(_even_cuts(ends, host_size))]
    spans = [slice(own[0].offset, own[-1].offset + own[-1].numel) if own else slice(0, 0) for own in by_rank]

    layout = MessageLayout([tile for band in by_rank[local_rank] for tile in tiles_of(band)], bits, dtype)
    cuts = list(pairwise(_even_cuts(layout.starts, workers)))
    shares = [MessageLayout(layout.tiles[start:stop], bits, dtype) for start, stop in cuts]
    share_bytes = [slice(layout.starts[start], layout.starts[stop]) for start, stop in cuts]
    return Partition(spans, sum(band.numel for band in by_rank[local_rank]), layout, shares, share_bytes)


def chunks(matrices: Sequence[Matrix], limit: int) -> Iterator[list[Matrix]]:
    """Cut the matrices into bands, and yield groups of at most `limit` elements, or of one band that is larger."""
    bands = (band for matrix in sorted(matrices) for band in bands_of(matrix))
    return batched(bands, lambda band: band.numel, limit)


def _even_cuts(positions: Sequence[int], parts: int) -> list[int]:
    """Return the indices of the `parts` + 1 ascending positions that are closest to being evenly spaced."""
    midpoints = [(before + after) / 2 for before, after in pairwise(positions)]
    return [bisect_left(midpoints, positions[-1] * part / parts) for part in range(parts + 1)]
