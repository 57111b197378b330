"""Divide the ranks into shard groups. The ranks of a shard group hold one replica together."""

from __future__ import annotations

from contextlib import closing

import torch.distributed as dist

from decent_opt.communication import agreement, connect, time_limit
from decent_opt.communication.hosts import consecutive_ranks, ranks_by_name
from decent_opt.communication.two_levels import host_name
from decent_opt.errors import ConfigError


def shard_ranks(size: int | None) -> list[list[int]]:
    """Return the ranks of each shard group: `size` consecutive ones, or a host's if it is None. Collective.

    Raises:
        ConfigError, Disagreement: on every rank, if the ranks cannot be divided into such groups.
    """
    world = dist.get_world_size()
    with closing(connect(None, time_limit())) as transport:
        with agreement(transport) as fingerprint:
            fingerprint["shard_group_size"] = str(size)
            if size is not None and world % size:
                raise ConfigError(f"shard_group_size must be a divisor of the {world} ranks, got {size}.")
        if size is not None:
            return consecutive_ranks(size)
        hosts = list(ranks_by_name([str(name) for name in transport.gather(host_name())]).values())
    sizes = [len(ranks) for ranks in hosts]
    if len(set(sizes)) > 1:
        raise ConfigError(
            f"All hosts must have the same number of ranks to form shard groups, got {sizes}. Set shard_group_size."
        )
    return hosts
