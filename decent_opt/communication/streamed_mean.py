"""Average a stream of tensors over a long link, without waiting for a round trip between one and the next.

1. Scatter.  Each rank sends the k-th part of a tensor to rank k.
2. Gather.   Rank k averages these parts, and sends the result to all others.

Both steps keep `_WINDOW_BYTES` of tensors in flight, so the link is idle only at the start and at the end.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.communication.distributed import DistributedPending, DistributedTransport

_WINDOW_BYTES = 2**25  # more than all connections to a peer carry in a round trip


class _InFlight(NamedTuple):
    flat: Tensor
    messages: DistributedPending


def streamed_means(transport: DistributedTransport, flats: Iterable[Tensor]) -> Iterator[Tensor]:
    """Overwrite each flat CPU tensor with its bit-identical mean over the ranks, and yield it. Collective."""
    scattered = _delayed(_scatter(transport, flat) for flat in flats)
    for flat, _ in _delayed(_gather(transport, one) for one in scattered):
        yield flat


def _scatter(transport: DistributedTransport, flat: Tensor) -> _InFlight:
    own, others = _parts(transport, flat)
    return _InFlight(flat, transport.post_beside_rounds(others, {peer: torch.empty_like(own) for peer in others}))


def _gather(transport: DistributedTransport, scattered: _InFlight) -> _InFlight:
    own, others = _parts(transport, scattered.flat)
    for part in scattered.messages.receives.values():
        own.add_(part)
    own.div_(transport.size)
    return _InFlight(scattered.flat, transport.post_beside_rounds(dict.fromkeys(others, own), others))


def _parts(transport: DistributedTransport, flat: Tensor) -> tuple[Tensor, dict[int, Tensor]]:
    parts = dict(enumerate(flat.tensor_split(transport.size)))
    return parts.pop(transport.rank), parts


def _delayed(started: Iterable[_InFlight]) -> Iterator[_InFlight]:
    """Await and yield each exchange once a window of later ones has started."""
    queue: deque[_InFlight] = deque()
    queued_bytes = 0
    for one in started:
        queue.append(one)
        queued_bytes += one.flat.nbytes
        while queued_bytes - queue[0].flat.nbytes >= _WINDOW_BYTES:
            queued_bytes -= queue[0].flat.nbytes
            queue[0].messages.wait()
            yield queue.popleft()
    while queue:
        queue[0].messages.wait()
        yield queue.popleft()
