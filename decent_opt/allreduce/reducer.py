"""The default method for replicas: run the steps of `quantized.py` for each bucket, at once or in a queue."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from decent_opt.allreduce.partition import Partition
from decent_opt.allreduce.quantized import QuantizedReduction
from decent_opt.collectives.buckets import Around, Bucket
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.scratch import Scratch
from decent_opt.collectives.transfers import Steps, TransferQueue, together
from decent_opt.communication import Transport
from decent_opt.compression.tiles import Matrix

_EXACT_LAYOUT_BITS = 4  # An exact mean uses only a partition's spans, which are the same for any bits.


class QuantizedReducer:
    """The `Reducer` of whole gradients. `sparse` sends its whole gradients, factors and slices through it too.

    Args:
        bits: Returns the bits per element in the current step. Here and below, None turns quantization off.
    """

    def __init__(
        self,
        reduction: QuantizedReduction,
        queue: TransferQueue,
        transport: Transport,
        meter: Meter,
        scratch: Scratch,
        bits: Callable[[], int | None],
    ) -> None:
        self._reduction = reduction
        self._queue = queue
        self._transport = transport
        self._meter = meter
        self._scratch = scratch
        self._bits = bits

    @property
    def combines(self) -> bool:
        return self._queue.in_flight > 0

    @property
    def is_busy(self) -> bool:
        return self._queue.is_busy

    def prepare(self, bucket: Bucket, around: Around | None) -> Callable[[], None]:
        return partial(self.add, bucket, around, self._bits(), self.combines)

    def add(self, bucket: Bucket, around: Around | None, bits: int | None, combines: bool) -> None:
        """Begin to average a bucket. Unless it has to be queued, this completes it in the scratch memory."""
        buffer = bucket.buffer
        self.count(bucket, bits)
        if around is not None:
            steps = around(self.steps(buffer, bucket.matrices, bits))
            self._queue.add(steps, _message_bytes(len(buffer), buffer, bits), buffer.device)
        else:
            for part in self._partitions(buffer, bucket.matrices, bits):
                if combines or bucket.overlaps:
                    numel = max(span.stop - span.start for span in part.spans)
                    steps = self._reduction.steps(buffer, part, bits is None, _new_bytes)
                    self._queue.add(steps, _message_bytes(numel, buffer, bits), buffer.device)
                else:
                    for sends, receives in self._reduction.steps(buffer, part, bits is None, self._scratch.take):
                        self._meter.send_and_receive(self._transport, dict(sends), dict(receives))
                self._meter.costs.message_bytes += 0 if bits is None else part.layout.nbytes
        if bucket.then is not None:
            self._queue.then(bucket.then, bucket.copied_bytes)
        # On a long link, an early transfer costs a round trip, which only compute can hide.
        if bucket.overlaps or not self.combines:
            self._queue.send_if_due()

    def finish(self) -> None:
        self._queue.finish()

    def end_exchange(self) -> None:
        """Nothing outlasts an exchange."""

    def steps(self, buffer: Tensor, matrices: Sequence[Matrix], bits: int | None) -> Steps:
        """Return the reduction that replaces a buffer's matrices with their means, bit-identical on all ranks."""
        parts = self._partitions(buffer, matrices, bits)
        return together(self._reduction.steps(buffer, part, bits is None, _new_bytes) for part in parts)

    def count(self, bucket: Bucket, bits: int | None) -> None:
        """Record the bytes of a bucket that a plain all-reduce would get from this rank."""
        parts = self._partitions(bucket.buffer, bucket.matrices, bits)
        self._meter.costs.gradient_bytes += sum(part.numel for part in parts) * bucket.buffer.itemsize

    def _partitions(self, buffer: Tensor, matrices: Sequence[Matrix], bits: int | None) -> list[Partition]:
        return self._reduction.partitions(tuple(matrices), bits or _EXACT_LAYOUT_BITS, buffer.dtype, buffer.device)


def _message_bytes(numel: int, buffer: Tensor, bits: int | None) -> int:
    return numel * (bits or 8 * buffer.itemsize) // 8


def _new_bytes(like: Tensor, nbytes: int) -> Tensor:
    return like.new_empty(nbytes, dtype=torch.uint8)
