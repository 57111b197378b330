"""`sparse` for replicas: let a bucket wait for the end of the backward pass, or pass it on to be sent whole."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from decent_opt.collectives.buckets import Around, Bucket, Reducer
from decent_opt.communication import Transport
from decent_opt.sparse.fresh_and_late import FreshAndLate, Replicas, Schedule
from decent_opt.sparse.method import Sparse


class Whole(Reducer, Protocol):
    """The default method, which `allreduce/reducer.py` documents."""

    def add(self, bucket: Bucket, around: Around | None, bits: int | None, combines: bool) -> None: ...

    def count(self, bucket: Bucket, bits: int | None) -> None: ...


@dataclass
class SlicingReducer:
    """The `Reducer` of `sparse`.

    Attributes:
        levels: Transports that, one after the other, reach all ranks of the all-reduce.
        is_exact: Returns whether the current step is not quantized.
    """

    sparse: Sparse
    whole: Whole
    replicas: Replicas
    levels: Sequence[Transport]
    is_exact: Callable[[], bool]

    @property
    def combines(self) -> bool:
        return self.sparse.config.slices > 1 or self.whole.combines

    @property
    def is_busy(self) -> bool:
        return self.whole.is_busy or self.sparse.delayed_of(self.replicas).is_busy

    def prepare(self, bucket: Bucket, around: Around | None) -> Callable[[], None]:
        schedule = self.sparse.schedule(bucket.keys, self.levels, self.is_exact, are_sums=around is not None)
        return partial(self._add, self.sparse.delayed_of(self.replicas), bucket, around, schedule)

    def finish(self) -> None:
        self.sparse.delayed_of(self.replicas).finish()
        self.whole.finish()

    def end_exchange(self) -> None:
        self.sparse.delayed_of(self.replicas).send_slices()

    def _add(self, delayed: FreshAndLate, bucket: Bucket, around: Around | None, schedule: Schedule) -> None:
        self.sparse.count(bucket.buffer, tuple(bucket.matrices))
        delayed.free_link()
        keys = [None if key in self.sparse.dense_keys else key for key in bucket.keys]
        matrices = list(zip(keys, bucket.matrices, strict=True))
        if around is None and delayed.add(bucket.buffer, matrices, schedule):  # A running sum is never delayed.
            self.whole.count(bucket, schedule.whole_bits)
            if bucket.then is not None:
                delayed.then(bucket.then, bucket.copied_bytes)
        else:
            self.whole.add(bucket, around, schedule.whole_bits, self.combines)
