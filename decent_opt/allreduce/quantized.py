"""The quantized all-reduce: the mean of the workers' gradients at 2 to 4 bits, bit-identical on all ranks.

    1. every worker encodes its gradient and sends each share to that share's reducer      all-to-all
    2. the reducer decodes the n messages, averages them and encodes the mean
    3. every worker, including the reducer, decodes the reducers' messages                  all-gather

A worker sends 2 (n - 1) / n messages. Two workers instead swap their messages and both average the two: the same bytes
with one quantization. If hosts have several ranks, an exact reduce-scatter inside each host comes first, every rank
runs the steps above on its span with its counterparts on the other hosts, and an all-gather inside the host follows.

The codec (`compression/hadamard_reference.py`) is unbiased, so there is no error feedback and no state to save.
The steps yield their messages instead of sending them, so that the caller (`reducer.py`) can combine them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise

import torch
from torch import Tensor

from decent_opt.allreduce.partition import Partition, chunks, partition
from decent_opt.collectives.intra_node import all_gather_, mean_, reduce_scatter_
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.scratch import Scratch
from decent_opt.collectives.transfers import Steps
from decent_opt.communication import Transport
from decent_opt.compression import hadamard
from decent_opt.compression.tiles import Matrix

_Allocate = Callable[[Tensor, int], Tensor]  # returns bytes on a tensor's device


class QuantizedReduction:
    """The steps above for one rank. `QuantizedAllReduce` documents the arguments.

    Attributes:
        partitions: Divides a layout into exchanges, and each of them among the ranks.
    """

    def __init__(
        self, transport: Transport, intra_node: Transport | None, meter: Meter, scratch: Scratch, bucket_bytes: int
    ) -> None:
        self.partitions = lru_cache(maxsize=4096)(self._make_partitions)
        self._transport = transport
        self._intra_node = intra_node
        self._meter = meter
        self._scratch = scratch
        self._bucket_bytes = bucket_bytes
        self._peers = [peer for peer in range(transport.size) if peer != transport.rank]
        self._exchanges = 0

    def steps(self, buffer: Tensor, part: Partition, is_exact: bool, allocate: _Allocate) -> Steps:
        """Replace one partition of a buffer with its mean, without quantization if `is_exact`. Collective."""
        if self._intra_node is not None:
            with self._meter.inside_host():
                reduce_scatter_(self._intra_node, buffer, part.spans, self._scratch)
        if is_exact:
            span = part.spans[0 if self._intra_node is None else self._intra_node.rank]
            yield from self._average_exactly(buffer[span], allocate)
        elif self._transport.size == 2:
            yield from self._swap(buffer, part, allocate)
        elif self._transport.size > 2:
            yield from self._reduce_and_gather(buffer, part, allocate)
        if self._intra_node is not None:
            with self._meter.inside_host():
                all_gather_(self._intra_node, buffer, part.spans)

    def _reduce_and_gather(self, buffer: Tensor, part: Partition, allocate: _Allocate) -> Steps:
        rank = self._transport.rank
        workers = self._transport.size
        peers = self._peers
        # Shares differ by up to a tile, so reducers take turns. The result does not depend on who reduces a share.
        self._exchanges += 1
        turn = self._exchanges % workers
        own_layout = part.shares[(rank + turn) % workers]
        scratch = allocate(buffer, part.layout.nbytes + workers * own_layout.nbytes)
        message = scratch[: part.layout.nbytes]
        shares = [message[part.share_bytes[(reducer + turn) % workers]] for reducer in range(workers)]
        received = scratch[part.layout.nbytes :].view(workers, own_layout.nbytes)

        # 1.
        self._encode(buffer, part.layout, message, sender=rank)
        received[rank] = shares[rank]
        yield [(peer, shares[peer]) for peer in peers], [(peer, received[peer]) for peer in peers]
        # 2. The local gradient is no longer needed, so the mean takes its place.
        self._decode_mean(received, own_layout, buffer)
        self._encode(buffer, own_layout, shares[rank], sender=workers)
        # 3.
        yield [(peer, shares[rank]) for peer in peers], [(peer, shares[peer]) for peer in peers]
        self._decode_mean(message[None], part.layout, buffer)

    def _swap(self, buffer: Tensor, part: Partition, allocate: _Allocate) -> Steps:
        rank = self._transport.rank
        peer = 1 - rank
        messages = allocate(buffer, 2 * part.layout.nbytes).view(2, part.layout.nbytes)
        self._encode(buffer, part.layout, messages[rank], sender=rank)
        yield [(peer, messages[rank])], [(peer, messages[peer])]
        self._decode_mean(messages, part.layout, buffer)

    def _average_exactly(self, values: Tensor, allocate: _Allocate) -> Steps:
        workers = self._transport.size
        peers = self._peers
        if workers == 2:  # the same bytes in one round trip
            theirs = allocate(values, values.nbytes).view(values.dtype)
            yield [(peers[0], values)], [(peers[0], theirs)]
            mean_(values, theirs[None], self._transport.rank)
            return
        cuts = pairwise(len(values) * rank // workers for rank in range(workers + 1))
        shares = [values[start:stop] for start, stop in cuts]
        own = shares[self._transport.rank]
        others = [(peer, shares[peer]) for peer in peers]
        received = allocate(values, len(peers) * own.nbytes).view(own.dtype).view(len(peers), len(own))
        yield others, list(zip(peers, received, strict=True))
        mean_(own, received, self._transport.rank)
        yield [(peer, own) for peer in peers], others

    def _make_partitions(
        self, matrices: tuple[Matrix, ...], bits: int, dtype: torch.dtype, device: torch.device
    ) -> list[Partition]:
        """Divide a layout among the ranks."""
        host = (0, 1) if self._intra_node is None else (self._intra_node.rank, self._intra_node.size)
        bands = chunks(matrices, self._bucket_bytes)
        return [partition(chunk, bits, dtype, self._transport.size, *host) for chunk in bands]

    def _encode(self, buffer: Tensor, layout: hadamard.MessageLayout, message: Tensor, sender: int) -> None:
        with self._meter.encoding():
            hadamard.encode(buffer, layout, message, sender)

    def _decode_mean(self, messages: Tensor, layout: hadamard.MessageLayout, buffer: Tensor) -> None:
        with self._meter.decoding():
            hadamard.decode_mean(messages, layout, buffer)
