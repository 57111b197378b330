"""Elements that are 0 on all workers, as pruned weights are, have to be 0 in their exact average.

With a common model that average takes in what is still on its way, and signs are never 0. Workers compare checksums of
where their zeros are, piece by piece. Masks are the same on all; a piece in which zeros lie elsewhere is being trained.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import cast

import numpy as np
import torch
from torch import Tensor

from decent_opt.buckets.bucket import Bucket, make_buckets
from decent_opt.communication import Transport

PIECE = 2**22  # bytes; so few that a weight is seldom 0 by chance, on one worker

Span = tuple[int, int, int]


@contextmanager
def keep_shared_zeros(
    transport: Transport, tensors: Sequence[Tensor], remainders: Sequence[Tensor | None]
) -> Iterator[None]:
    """Set the elements to 0 again after the block that all workers have at 0 before it. Collective."""
    buckets = make_buckets(tensors, PIECE, remainders)
    masks = {span: mask for bucket in buckets for span, mask in _packed_zeros(bucket)}
    own = {span: zlib.crc32(mask) for span, mask in masks.items()}
    everyone = cast("list[dict[Span, int]]", transport.gather(own))
    yield
    alike = {span for span, checksum in own.items() if all(found.get(span) == checksum for found in everyone)}
    for bucket in (bucket for bucket in buckets if alike.intersection(bucket.spans)):
        values = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
        bucket.read(values)
        for span, piece in zip(bucket.spans, bucket.split(values), strict=True):
            if span in alike:
                mask = np.unpackbits(np.frombuffer(masks[span], np.uint8), count=len(piece))
                piece.masked_fill_(torch.from_numpy(mask).bool().to(piece.device), 0)
        bucket.write(values)


def _packed_zeros(bucket: Bucket) -> Iterator[tuple[Span, bytes]]:
    """A bit for each element of the pieces that have a 0."""
    zeros = (torch.cat(bucket.pieces) == 0).cpu()
    for span, piece in zip(bucket.spans, bucket.split(zeros), strict=True):
        if piece.any():
            yield span, np.packbits(piece.numpy()).tobytes()
