"""m/n blocks for replicas: pass each bucket of gradients to `allreduce.py`, which blocks."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import partial

from decent_opt.collectives.buckets import Around, Bucket
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.transfers import Steps, TransferQueue
from decent_opt.sparsification.allreduce import BlockAllReduce


@dataclass
class BlockReducer:
    """The `Reducer` of m/n blocks.

    Attributes:
        index: Returns the indices from which the blocks of parameters are sampled.
        host_size: The number of ranks that share a worker's gradients.
    """

    blocks: BlockAllReduce
    queue: TransferQueue
    meter: Meter
    index: Callable[[Sequence[Hashable]], list[int]]
    host_size: int
    combines = False
    is_busy = False

    def prepare(self, bucket: Bucket, around: Around | None) -> Callable[[], None]:
        return partial(self._add, bucket, around)

    def finish(self) -> None:
        """Each bucket is complete once it has been added."""

    def end_exchange(self) -> None:
        self.blocks.end_step()

    def _add(self, bucket: Bucket, around: Around | None) -> None:
        steps = self._steps(bucket)
        self.queue.add(steps if around is None else around(steps), 0, bucket.buffer.device)
        self.queue.finish()
        if bucket.then is not None:
            bucket.then()

    def _steps(self, bucket: Bucket) -> Steps:
        buffer = bucket.buffer
        gradients = [buffer.narrow(0, matrix.offset, matrix.numel) for matrix in bucket.matrices]
        by_index = dict(zip(self.index(bucket.keys), gradients, strict=True))
        ends = [0, *(matrix.offset + matrix.numel for matrix in bucket.matrices)]
        has_gaps = ends != [*(matrix.offset for matrix in bucket.matrices), len(buffer)]
        with self.meter.timer.span("transfer"):
            self.meter.costs.traffic.include(self.blocks.average_(by_index, None if has_gaps else buffer))
        self.meter.costs.gradient_bytes += sum(gradient.nbytes for gradient in gradients) // self.host_size
        yield from ()  # The blocks have their own exchange, and leave no messages to the queue.
