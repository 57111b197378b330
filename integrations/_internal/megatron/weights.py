"""The all-gathers of Megatron's distributed optimizer.

Every rank has all weights of its model part, so their differences are decoded against the live buffer, as with ZeRO-1.

Megatron gathers bucket by bucket. The first all-gather of a *sweep* plans all buckets, and the last one verifies them,
so that the others wait neither for the GPU nor for a round trip. Each call still writes only its own bucket.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor

from decent_opt.allreduce.sharded.all_gather import CachedAllGather
from decent_opt.communication.side_stream import SideWork
from decent_opt.errors import Disagreement
from decent_opt.exchange.sharded import Collectives, ShardedCollectives
from decent_opt.integrations._internal.megatron.buckets import Bucket


class BucketWeights:
    """Replaces the all-gathers of one model chunk."""

    def __init__(self, sharded: ShardedCollectives) -> None:
        self._sharded = sharded
        self._sweeps: dict[Collectives, _Sweep] = {}

    def remember(self, collectives: Collectives, bucket: Bucket) -> None:
        """Keep this rank's shard from before the optimizer's step, as the base of its difference. Collective."""
        self._sweep_over(collectives).remember(bucket)

    def all_gather(
        self, bucket: Bucket, plain: Callable[[], Any], weights: Tensor, group: Any, async_op: bool = False, **_: Any
    ) -> Any:
        """Gather a bucket, and return what must be awaited."""
        if (collectives := self._sharded.over(group)) is None:
            return plain()
        if self._sharded.config.strict_cache:
            collectives.weights.refresh_({bucket: weights.detach()})
        else:
            self._sweep_over(collectives).gather_(bucket, weights.detach(), async_op)
        return SideWork("Megatron's weights", weights.device, lambda: None)  # Megatron may wait on another stream.

    def _sweep_over(self, collectives: Collectives) -> _Sweep:
        if collectives not in self._sweeps:
            self._sweeps[collectives] = _Sweep(collectives.weights)
        return self._sweeps[collectives]


class _Sweep:
    """Follows the all-gathers of the buckets that are sharded over one group."""

    def __init__(self, weights: CachedAllGather) -> None:
        self._weights = weights
        self._buckets: dict[Bucket, None] = {}  # in the order of their latest all-gathers, or else of their reductions
        self._pending: set[Bucket] = set()
        self._gathered: list[Bucket] = []
        self._overlaps = False

    def remember(self, bucket: Bucket) -> None:
        self._end(may_be_used=True)
        self._buckets.setdefault(bucket)
        self._weights.remember(bucket, _weights_of([bucket])[bucket])

    def gather_(self, bucket: Bucket, weights: Tensor, overlaps: bool) -> None:
        is_forced = self._overlaps and not overlaps  # in mid-pass, as after the script has loaded other weights
        if is_forced or bucket not in self._pending:
            self._end(may_be_used=True)
            # Before the first reduction, a bucket has no base and would gain nothing from a common plan.
            buckets = list(self._buckets) if bucket in self._buckets else [bucket]
            if bucket is buckets[-1]:  # A forward pass reverses the order of the reductions and of a forced sync.
                buckets.reverse()
            self._weights.begin_refresh(_weights_of(buckets))
            self._pending = set(buckets)
            self._overlaps = False
        self._weights.refresh_one_(bucket, weights)
        self._pending.remove(bucket)
        self._gathered.append(bucket)
        self._overlaps |= overlaps
        if not self._pending:
            self._end(may_be_used=self._overlaps)

    def _end(self, may_be_used: bool) -> None:
        """Verify the buckets that were gathered since the plan, which a forward pass may already have used."""
        gathered = self._gathered
        if not gathered:
            return
        self._gathered = []
        self._pending = set()
        if len(gathered) > 1:
            self._buckets = dict.fromkeys([*gathered, *self._buckets])
        if self._weights.end_refresh():
            return
        if may_be_used:
            raise Disagreement(
                "The hosts have used different weights, most likely because the script edited them between the "
                "all-gathers of two buckets. Set strict_cache=True to compare them at every all-gather."
            )
        self._weights.refresh_(_weights_of(gathered))  # Chained optimizers may step between two buckets.


def _weights_of(buckets: Iterable[Bucket]) -> dict[Bucket, Tensor]:
    return {bucket: bucket.weights.detach() for bucket in buckets if bucket.weights is not None}
