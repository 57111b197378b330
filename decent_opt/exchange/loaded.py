"""Keep the shards that a rank sees while a pretrained model is loaded, and later move them into the weight cache.

The first all-gather would otherwise fetch the other hosts' shards, which this host has just read from its own disk. It
still compares checksums, so weights that change in between, as in a resumed run, arrive as differences.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.collectives.memory import MemoryPool
from decent_opt.exchange.sharded import Collectives


class _Loaded(NamedTuple):
    memory: MemoryPool
    shards: dict[int, Tensor]  # by owner


_loaded: Any = WeakIdKeyDictionary()  # by the engine's parameter


def keep_shards(parameter: object, whole: Tensor, numel: int, group: ShardGroup, memory: MemoryPool) -> None:
    """Copy the shards that this rank will cache to host memory, as far as the budget allows.

    Args:
        whole: The weight in the dtype of its all-gather. It must be equal on all ranks.
        numel: The length of a shard, including its padding.
    """
    shards = {}
    for owner in group.owners:
        if (shard := memory.allocate(numel, whole.dtype, torch.device("cpu"))) is None:
            return
        values = whole.reshape(-1)[owner * numel : (owner + 1) * numel]
        shard[: len(values)].copy_(values)
        shard[len(values) :].zero_()
        shards[owner] = shard
    _loaded[parameter] = _Loaded(memory, shards)


def fill_cache(collectives: Collectives, segments: Mapping[Hashable, Sequence[object]], device: torch.device) -> None:
    """Move what was kept into the cache, given the parameters that each segment packs. This is not collective."""
    owners = collectives.group.owners
    found = {key: [_loaded.pop(p, None) for p in parameters] for key, parameters in segments.items()}
    complete = {key: parts for key, parts in found.items() if all(one and list(one.shards) == owners for one in parts)}
    for owner in owners:  # One after the other, so that an owner's segments become neighbors in memory.
        for key, parts in complete.items():
            shards = []
            for part in parts:
                shards.append(part.shards.pop(owner).to(device))
                part.memory.release(shards[-1].nbytes)
            if len({shard.dtype for shard in shards}) > 1:
                shards = [shard.view(torch.uint8) for shard in shards]
            collectives.weights.preload(key, owner, torch.cat(shards))


def drop_loaded_shards() -> None:
    """Release all that was kept, in a job that will have no cache."""
    _loaded.clear()
