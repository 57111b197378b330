"""Preserve elements that are 0 on all workers, such as pruned weights, across an exact average.

In 1-bit sync, an exact average includes the updates that are still in flight, and a sign is never 0. Workers therefore
compare checksums of the positions of their zeros, piece by piece. A pruning mask is the same on all workers, so a piece
whose zeros differ between workers is being trained and is left unchanged.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from decent_opt.buckets.bucket import Bucket, make_buckets
from decent_opt.communication import Transport

PIECE = 2**22  # Bytes per piece: small enough that a piece rarely has a weight that is 0 by chance on one worker.

Span = tuple[int, int, int]


@contextmanager
def keep_shared_zeros(
    transport: Transport, tensors: Sequence[Tensor], remainders: Sequence[Tensor | None]
) -> Iterator[None]:
    """On exit, reset to 0 the zeros of each piece that had the same zeros on all workers on entry.

    Entering the context is a collective operation.
    """
    buckets = make_buckets(tensors, PIECE, remainders)
    masks = {span: mask for bucket in buckets for span, mask in _packed_zeros(bucket)}
    checksums = {span: zlib.crc32(mask) for span, mask in masks.items()}
    gathered = transport.gather(checksums)
    yield
    shared = {span for span, checksum in checksums.items() if all(other.get(span) == checksum for other in gathered)}
    for bucket in buckets:
        if not shared.intersection(bucket.spans):
            continue
        values = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
        bucket.read(values)
        for span, piece in zip(bucket.spans, bucket.split(values), strict=True):
            if span in shared:
                mask = np.unpackbits(np.frombuffer(masks[span], np.uint8), count=len(piece))
                piece.masked_fill_(torch.from_numpy(mask).bool().to(piece.device), 0)
        bucket.write(values)


def _packed_zeros(bucket: Bucket) -> Iterator[tuple[Span, bytes]]:
    """Yield the span and a bit mask of the zeros for each piece of a bucket that contains a 0."""
    zeros = (torch.cat(bucket.pieces) == 0).cpu()
    for span, piece in zip(bucket.spans, bucket.split(zeros), strict=True):
        if piece.any():
            yield span, np.packbits(piece.numpy()).tobytes()
