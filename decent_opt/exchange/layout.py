"""How an engine has distributed a model over process groups, and the all-reduce over its replicas."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import nn

from decent_opt.communication.hosts import consecutive_ranks
from decent_opt.config import DecentConfig
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.monitoring import Monitor


@dataclass(frozen=True)
class Layout:
    """How an engine has distributed a model.

    Attributes:
        modules: The objects by which the engine represents the model, such as its wrappers.
        ranks: The number of ranks that train the model together.
        device: The device of the collectives' tensors.
        shard_groups: The process groups of its all-gathers and reduce-scatters. Those inside a host stay plain.
        replicas: The process group of its all-reduce, if it has one.
        reserved_bytes: Host memory that the engine will allocate later, and that the cache must leave free.
    """

    modules: Sequence[nn.Module]
    ranks: int
    device: torch.device
    shard_groups: Sequence[dist.ProcessGroup] = ()
    replicas: dist.ProcessGroup | None = None
    reserved_bytes: int = 0

    @property
    def groups(self) -> list[dist.ProcessGroup]:
        """The distinct process groups, with that of the replicas last."""
        return distinct_groups([*self.shard_groups, *filter(None, [self.replicas])])


def distinct_groups(groups: Iterable[dist.ProcessGroup]) -> list[dist.ProcessGroup]:
    """Return the first group for each set of several ranks."""
    by_ranks: dict[tuple[int, ...], dist.ProcessGroup] = {}
    for group in dict.fromkeys(groups):
        if group.size() > 1:
            by_ranks.setdefault(tuple(dist.get_process_group_ranks(group)), group)
    return list(by_ranks.values())


def connect_replicas(
    replicas: dist.ProcessGroup, config: DecentConfig, monitor: Monitor | None = None
) -> QuantizedAllReduce:
    """Return the all-reduce over a group that may have only some ranks of each host. Collective over its ranks."""
    return QuantizedAllReduce.from_config(config, replicas, monitor, _ranks_per_host(replicas, config))


def _ranks_per_host(group: dist.ProcessGroup, config: DecentConfig) -> int | None:
    """Return how many of a group's ranks share a host under the option `host_size`, which counts those of the world."""
    if not isinstance(config.host_size, int):
        return None
    ranks = set(dist.get_process_group_ranks(group))
    counts = {len(ranks.intersection(host)) for host in consecutive_ranks(config.host_size)} - {0}
    return counts.pop() if len(counts) == 1 else 1
