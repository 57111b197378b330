"""The all-gathers of Megatron's distributed optimizer.

Every rank has all weights of its model part, so their differences are decoded against the live buffer, as with ZeRO-1.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from decent_opt.collectives.sharded.collectives import Collectives, ShardedCollectives
from decent_opt.communication.side_stream import SideWork
from decent_opt.integrations._internal.megatron.buckets import Bucket


class BucketWeights:
    """Replaces the all-gathers of one model chunk."""

    def __init__(self, sharded: ShardedCollectives) -> None:
        self._sharded = sharded

    def remember(self, collectives: Collectives, bucket: Bucket) -> None:
        """Keep this rank's shard from before the optimizer's step, as the base of its difference. Collective."""
        assert bucket.weights is not None
        own = bucket.weights.detach().view(collectives.group.size, -1)[collectives.group.rank]
        collectives.weights.remember(own, [(bucket, len(own))])

    def all_gather(self, bucket: Bucket, plain: Callable[[], Any], weights: Tensor, group: Any, **_: Any) -> Any:
        """Gather a bucket, and return what must be awaited."""
        if (collectives := self._sharded.over(group)) is None:
            return plain()
        collectives.weights.refresh_(weights.detach(), [(bucket, len(weights) // collectives.group.size)])
        return SideWork("Megatron's weights", weights.device, lambda: None)  # Megatron may wait on another stream.
