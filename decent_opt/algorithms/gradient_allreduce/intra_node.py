"""The exact reduce-scatter and all-gather inside a host, around the quantized all-reduce across hosts.

They use sends and receives instead of the backend's collectives for two reasons. Spans end at tile boundaries, so they
differ in length. And summing in rank order makes the result independent of the buckets, so a resumed run is bit-exact.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from decent_opt.communication.transport import Transport, send_and_receive
from decent_opt.compression.base import wide


def reduce_scatter_(host: Transport, buffer: Tensor, spans: Sequence[slice]) -> None:
    """Replace this rank's span of the buffer with its mean over the ranks of the host."""
    own = buffer[spans[host.rank]]
    received = {peer: own.new_empty(own.shape) for peer in range(host.size) if peer != host.rank}
    send_and_receive(host, {peer: buffer[spans[peer]] for peer in received}, received)
    first, *others = (received.get(rank, own) for rank in range(host.size))
    total = first.to(wide(buffer.dtype))  # a float16 sum could overflow
    for other in others:
        total += other
    own.copy_(total.div_(host.size))


def all_gather_(host: Transport, buffer: Tensor, spans: Sequence[slice]) -> None:
    """Copy every rank's span to the buffers of the other ranks of the host."""
    others = {peer: buffer[spans[peer]] for peer in range(host.size) if peer != host.rank}
    send_and_receive(host, dict.fromkeys(others, buffer[spans[host.rank]]), others)
