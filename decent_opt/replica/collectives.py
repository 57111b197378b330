"""Bucketed exact averages, broadcasts and the consensus distance, for lists of tensors of any dtype and shape."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.communication import DistributedTransport, Transport, ring_all_reduce_bytes
from decent_opt.communication.host_copy import HostCopy, return_freed_memory
from decent_opt.communication.streamed_mean import streamed_means
from decent_opt.monitoring.progress import Progress
from decent_opt.monitoring.report import RunReport
from decent_opt.replica.bucket import MIXABLE, Bucket, bytes_of, indices, make_buckets, not_finite

Remainders = Sequence[Tensor | None]


class Averaged(NamedTuple):
    """The result of an exact average.

    Attributes:
        sent: the number of bytes that this rank sent.
        used: for each bucket, the fraction of workers whose values were finite. It is the same on all ranks, and is in
            host memory if `report` was given.
    """

    sent: int
    used: Tensor


def average_(
    transport: Transport,
    tensors: Sequence[Tensor],
    bucket_bytes: int,
    remainders: Sequence[Tensor | None] | None = None,
    report: Callable[[list[int]], object] | None = None,
    shows_progress: bool = False,
    what: str = "the replicas",
) -> Averaged:
    """Average tensors across workers in place: x_k <- (1/n) sum_j x_j.

    Each bucket is averaged over the workers on which it is finite. The result is bit-identical on all ranks. 16-bit
    tensors are sent and summed in float32, so the mean is rounded only once, or not at all if they have remainders (see
    `Bucket`).

    Args:
        report: called at the end with the indices of this rank's non-finite tensors. This requires a host sync.
        shows_progress: whether a long transfer prints its progress, and on a long link streams through host memory.
            Both may sync too, so regular steps do neither.
        what: the tensors' name in the progress lines.
    """
    buckets = make_buckets(tensors, bucket_bytes, remainders)
    if not buckets:
        return Averaged(0, torch.ones(0))
    bad = [not_finite(bucket.pieces) for bucket in buckets]
    host_flags = None if report is None else HostCopy(torch.cat([flags.to(bad[0].device) for flags in bad]))
    left_out = [flags.any() for flags in bad]
    used = torch.stack([flag.to(bad[0].device) for flag in left_out]).logical_not().float()
    sent = transport.average_([used])
    memory = _scratch(buckets, [bucket.compute_dtype for bucket in buckets])
    progress = _progress(f"averaging {what}", memory, shows_progress and transport.size > 1)
    means = _means(transport, _read(buckets, memory, left_out), may_stream=shows_progress)
    for bucket, flat, share, (mean, nbytes) in zip(buckets, memory, used, means, strict=True):
        sent += nbytes
        if mean is not flat:
            flat.copy_(mean)
        if share.device.type != "cpu" or share < 1:
            flat.div_(share)
        bucket.write(flat)
        progress.advance(flat.nbytes, flat.device)
    if report is not None and host_flags is not None:
        used = HostCopy(used).read()  # once this copy has finished, so has the earlier copy of the flags
        report(indices(buckets, host_flags.read()))
    return Averaged(sent, used)


def broadcast_(
    transport: Transport, tensors: Sequence[Tensor], bucket_bytes: int, source: int = 0, shows_progress: bool = False
) -> None:
    """Broadcast tensors of any dtype from `source` in place: x_k <- x_source."""
    progress = _progress("broadcasting weights", tensors, shows_progress and transport.size > 1)
    floating = [t for t in tensors if t.dtype in MIXABLE]
    buckets = make_buckets(floating, bucket_bytes)
    for bucket, flat in zip(buckets, _scratch(buckets, [bucket.dtype for bucket in buckets]), strict=True):
        if transport.rank == source:
            bucket.read(flat)
        transport.broadcast_([flat], source)
        if transport.rank != source:
            bucket.write(flat)
        progress.advance(flat.nbytes, flat.device)
    for batch in _batches([t.detach() for t in tensors if t.dtype not in MIXABLE and t.numel()], bucket_bytes):
        flat = torch.cat([bytes_of(tensor) for tensor in batch])  # The backends do not support every dtype.
        transport.broadcast_([flat], source)
        for tensor, value in zip(batch, flat.view(batch[0].dtype).split([t.numel() for t in batch]), strict=True):
            tensor.copy_(value.view(tensor.shape))
        progress.advance(flat.nbytes, flat.device)


def _read(buckets: Sequence[Bucket], memory: Sequence[Tensor], left_out: Sequence[Tensor]) -> Iterator[Tensor]:
    for bucket, flat, flag in zip(buckets, memory, left_out, strict=True):
        bucket.read(flat)
        yield flat.masked_fill_(flag, 0)


def _means(transport: Transport, flats: Iterator[Tensor], may_stream: bool) -> Iterator[tuple[Tensor, int]]:
    """Yield the mean of each tensor, in place or in host memory, and the bytes that it took."""
    if may_stream and isinstance(transport, DistributedTransport) and transport.is_long and transport.through_host:
        for mean in streamed_means(transport, (flat.to("cpu", copy=True) for flat in flats)):
            yield mean, ring_all_reduce_bytes(mean.nbytes, transport.size)
    else:
        for flat in flats:
            yield flat, transport.average_([flat])


def _batches(tensors: Sequence[Tensor], limit_bytes: int) -> Iterable[list[Tensor]]:
    """Group whole tensors by dtype and device, and begin new groups after every `limit_bytes`."""
    batches: dict[object, list[Tensor]] = {}
    for tensor, end in zip(tensors, accumulate(tensor.nbytes for tensor in tensors), strict=True):
        batches.setdefault((tensor.dtype, tensor.device, end // limit_bytes), []).append(tensor)
    return batches.values()


def _progress(what: str, tensors: Sequence[Tensor], is_shown: bool) -> Progress:
    return Progress(what, sum(tensor.nbytes for tensor in tensors)) if is_shown else Progress(what, 0, prints=False)


def _scratch(buckets: Sequence[Bucket], dtypes: Sequence[torch.dtype]) -> list[Tensor]:
    """Return a flat scratch tensor for each bucket.

    Tensors of the same dtype and device share memory, so they must be used one at a time. A separate allocation per
    bucket would fragment the heap, leaving holes that are too small for the next bucket.
    """
    kinds = [(dtype, bucket.device) for bucket, dtype in zip(buckets, dtypes, strict=True)]
    longest: dict[tuple[torch.dtype, torch.device], int] = {}
    for kind, bucket in zip(kinds, buckets, strict=True):
        longest[kind] = max(bucket.numel, longest.get(kind, 0))
    shared = {kind: torch.empty(numel, dtype=kind[0], device=kind[1]) for kind, numel in longest.items()}
    return [shared[kind][: bucket.numel] for kind, bucket in zip(kinds, buckets, strict=True)]


@contextmanager
def restored(tensors: Sequence[Tensor]) -> Iterator[None]:
    """Restore the current values of these tensors at the end of the block. They wait in host memory."""
    saved = [t.detach().to("cpu" if type(t.detach()) is Tensor else t.device, copy=True) for t in tensors]
    try:
        yield
    finally:
        with torch.no_grad():
            for tensor, value in zip(tensors, saved, strict=True):
                tensor.copy_(value)
        saved.clear()
        return_freed_memory()


@torch.no_grad()
def distance(
    transport: Transport, tensors: Sequence[Tensor], remainders: Remainders, bucket_bytes: int, report: RunReport
) -> float:
    """Return the exact consensus distance of these tensors, sqrt((1/n) sum_k ||x_k - xbar||^2).

    This is collective, and costs one all-reduce of the tensors.
    """
    square = torch.zeros(1, dtype=torch.float64)
    for bucket in make_buckets(tensors, bucket_bytes, remainders):
        values = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
        bucket.read(values)
        mean = values.clone()
        report.add_traffic(transport.average_([mean]))
        square += float(torch.linalg.vector_norm(values.sub_(mean))) ** 2
    square = square.to(tensors[0].device if tensors else None)
    transport.average_([square])
    return float(square.sqrt())
