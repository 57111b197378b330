"""Exact averages and broadcasts of a list of tensors of any dtype and shape, bucket by bucket."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.buckets.bucket import MIXABLE, Bucket, indices, make_buckets, not_finite
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.communication import Transport


class Averaged(NamedTuple):
    """The result of an exact average.

    Attributes:
        sent: bytes that this rank sent.
        used: (buckets,), the share of the workers whose values were finite; the same on all ranks. In host memory if
            there was a `report`.
    """

    sent: int
    used: Tensor


def average_(
    transport: Transport,
    tensors: Sequence[Tensor],
    bucket_bytes: int,
    remainders: Sequence[Tensor | None] | None = None,
    report: Callable[[list[int]], object] | None = None,
) -> Averaged:
    """x_k <- (1/n) sum_j x_j, bit-equal on every rank, over the workers whose bucket is finite.

    16-bit tensors travel and are summed in float32, so that the mean is rounded once; with remainders
    (`gossip.buckets.Bucket`) not even that.

    Args:
        report: called at the end with the indices of this rank's tensors that were not finite; the host waits for it.
    """
    buckets = make_buckets(tensors, bucket_bytes, remainders)
    if not buckets:
        return Averaged(0, torch.ones(0))
    bad = [not_finite(bucket.pieces) for bucket in buckets]
    found = None if report is None else HostCopy(torch.cat([flags.to(bad[0].device) for flags in bad]))
    left_out = [flags.any() for flags in bad]
    used = torch.stack([flag.to(bad[0].device) for flag in left_out]).logical_not().float()
    sent = transport.average_([used])
    memory = _scratch(buckets, [bucket.compute_dtype for bucket in buckets])
    for bucket, flat, flag, share in zip(buckets, memory, left_out, used, strict=True):
        bucket.read(flat)
        flat.masked_fill_(flag, 0)
        sent += transport.average_([flat])
        if share.device.type != "cpu" or share < 1:
            flat.div_(share)
        bucket.write(flat)
    if report is not None and found is not None:
        used = HostCopy(used).read()  # waiting for this one first, the other is there by then
        report(indices(buckets, found.read()))
    return Averaged(sent, used)


def broadcast_(transport: Transport, tensors: Sequence[Tensor], bucket_bytes: int, source: int = 0) -> None:
    """x_k <- x_source for every tensor, of any dtype."""
    floating = [t for t in tensors if t.dtype in MIXABLE]
    buckets = make_buckets(floating, bucket_bytes)
    for bucket, flat in zip(buckets, _scratch(buckets, [bucket.dtype for bucket in buckets]), strict=True):
        if transport.rank == source:
            bucket.read(flat)
        transport.broadcast_([flat], source)
        if transport.rank != source:
            bucket.write(flat)
    for tensor in tensors:
        if tensor.dtype not in MIXABLE and tensor.numel():
            # As bytes: the backends do not take every dtype.
            value = tensor.detach().reshape(-1).clone()
            transport.broadcast_([value.view(torch.uint8)], source)
            tensor.detach().copy_(value.view(tensor.shape))


def _scratch(buckets: Sequence[Bucket], dtypes: Sequence[torch.dtype]) -> list[Tensor]:
    """A flat tensor for each bucket, of its length. Those of a kind share memory, to be used one after the other.

    New memory for each bucket would leave holes in the heap into which the next does not fit.
    """
    kinds = [(dtype, bucket.device) for bucket, dtype in zip(buckets, dtypes, strict=True)]
    longest: dict[tuple[torch.dtype, torch.device], int] = {}
    for kind, bucket in zip(kinds, buckets, strict=True):
        longest[kind] = max(bucket.numel, longest.get(kind, 0))
    shared = {kind: torch.empty(numel, dtype=kind[0], device=kind[1]) for kind, numel in longest.items()}
    return [shared[kind][: bucket.numel] for kind, bucket in zip(kinds, buckets, strict=True)]
