"""Advice for a model that fits all ranks together, but not the ranks of one host."""

from __future__ import annotations

import torch
import torch.distributed as dist


def add_memory_advice(error: torch.OutOfMemoryError, shards: int, world: int | None = None) -> None:
    """Append to the error how to shard over more than `shards` ranks, unless those are all ranks.

    The error keeps its type and the start of its message, by which Accelerate's batch size search recognizes it.
    """
    world = world or dist.get_world_size()
    if shards < world and "shard_group_size" not in str(error):
        larger = next(size for size in range(2 * shards, world + 1, shards) if world % size == 0)
        error.args = (
            f"{error}\ndecent-opt shards the model over {shards} of the {world} ranks, so each rank holds "
            f"{world // shards} times as much of it as without decent-opt. If it does not fit, set shard_group_size "
            f"to a larger number of ranks, such as {larger}, or offload to the CPU. The default of `decent-opt run` "
            "needs no more GPU memory for the model than the plain script.",
        )
