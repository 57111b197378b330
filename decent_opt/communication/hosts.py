"""Ranks by host: gradients are averaged inside a host at every step, parameters are mixed across hosts.

hosts = host_groups()                                         # by host name; host_groups(8): 8 consecutive ranks
model = DistributedDataParallel(model, process_group=hosts.intra_node)
optimizer = decentralize(model, optimizer, hosts=hosts, topology="ring")

Messages between hosts whose ranks hold copies of one replica: each crosses the slow link once.

All ranks of a host compute the same messages. The first rank exchanges the first message with its counterparts on the
other hosts, the next rank the second, and so on, so that all network cards are used. Each rank passes what it receives
to the others of its host, which therefore stay equal bit for bit.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from inspect import signature
from typing import Any

import torch.distributed as dist
from torch import Tensor

from decent_opt.communication.message_thread import MessageThread
from decent_opt.communication.transport import Pending, Traffic, Transport, global_rank
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Hosts:
    """This rank's two process groups.

    Attributes:
        inside: the ranks of its host.
        across: the ranks that have the same place on every host, one per host.
    """

    intra_node: dist.ProcessGroup
    inter_node: dist.ProcessGroup


class ShardedHosts(Hosts):
    """The same two process groups where the ranks of a host hold one replica in shards, each a part of every tensor.

    Each rank mixes its own shard with the ranks that hold the same one of the other replicas, those of `across`.
    """


def host_groups(host_size: int | None = None) -> Hosts:
    """Make the groups; collective over the world.

    Args:
        host_size: hosts are so many consecutive ranks, as torchrun numbers them. None: ranks that run under one host
            name, in whatever order a launcher has numbered them. Rank 0 warns if that is one name for all, unless the
            launcher says that they are on one machine.

    Raises:
        ConfigError: the hosts do not have equally many ranks.
    """
    return groups_of(_named_hosts(dist.get_world_size()) if host_size is None else consecutive_ranks(host_size))


def consecutive_ranks(host_size: int) -> list[list[int]]:
    """The ranks of each host; `ConfigError` unless the size divides the world."""
    world = dist.get_world_size()
    if host_size < 1 or world % host_size:
        raise ConfigError(f"host_size: allowed is a divisor of the {world} ranks, got {host_size}")
    return [list(range(first, first + host_size)) for first in range(0, world, host_size)]


def ranks_by_name(names: Sequence[str]) -> dict[str, list[int]]:
    """Host -> its ranks, from each rank's host."""
    hosts: dict[str, list[int]] = {}
    for rank, name in enumerate(names):
        hosts.setdefault(name, []).append(rank)
    return hosts


def groups_of(hosts: list[list[int]], limit: float | None = None) -> Hosts:
    """Make the groups of hosts with these ranks, which wait `limit` seconds if given; collective over the world.

    Raises:
        ConfigError: the ranks are in an order that this torch cannot keep.
    """
    counterparts = [list(ranks) for ranks in zip(*hosts, strict=True)]
    options: dict[str, Any] = {} if limit is None else {"timeout": timedelta(seconds=limit)}
    # A host needs one number in all groups across. Of hosts [0, 3] and [1, 2] sorted groups would give each both.
    if any(ranks != sorted(ranks) for ranks in counterparts):
        if "sort_ranks" not in signature(dist.new_group).parameters:
            raise ConfigError(f"hosts: allowed with this torch are ranks dealt out in blocks or in turn, got {hosts}")
        options["sort_ranks"] = False
    # Every rank makes every group, in the same order, as torch demands; it keeps the two that it is in.
    intra_node = [dist.new_group(ranks, **options) for ranks in hosts]
    inter_node = [dist.new_group(ranks, **options) for ranks in counterparts]
    rank = dist.get_rank()
    host, place = next((host, ranks.index(rank)) for host, ranks in enumerate(hosts) if rank in ranks)
    return Hosts(intra_node[host], inter_node[place])


def _named_hosts(world: int) -> list[list[int]]:
    names = [""] * world
    dist.all_gather_object(names, socket.gethostname())
    hosts = ranks_by_name(names)
    if len({len(ranks) for ranks in hosts.values()}) > 1:
        counts = ", ".join(f"{len(ranks)} on {name}" for name, ranks in hosts.items())
        raise ConfigError(f"hosts: allowed are equally many ranks on each, got {counts}")
    # torchrun counts the ranks that it starts on a machine: who tries a script on a single one has nothing to mend.
    if len(hosts) == 1 and world > 1 and dist.get_rank() == 0 and os.environ.get("LOCAL_WORLD_SIZE") != str(world):
        _warn_of_one_host(names[0], world)
    return list(hosts.values())


@cache  # once, however many groups a script makes
def _warn_of_one_host(name: str, ranks: int) -> None:
    logger.warning(
        "hosts: all %d ranks run under one host name, %r, and so count as one host: DDP averages gradients between all "
        "of them at every step, and nothing is left to gossip. If they are on several hosts, say how many ranks each "
        "has: host_groups(GPUS_A_HOST)",
        *(ranks, name),
    )


class HostTransport:
    """To the other hosts.

    Args:
        across: to the counterparts on the other hosts.
        inside: to the ranks of the own host.

    Attributes:
        in_world, message_thread: as in `DistributedTransport`.
    """

    def __init__(self, inter_node: Transport, intra_node: Transport) -> None:
        self.inter_node, self.intra_node = inter_node, intra_node
        self.rank, self.size = inter_node.rank, inter_node.size
        self.in_world = [global_rank(inter_node, rank) for rank in range(inter_node.size)]
        self.message_thread: MessageThread = getattr(inter_node, "message_thread", None) or MessageThread()
        self._posted = 0

    @property
    def through_host(self) -> bool:
        """Do messages from an accelerator go through host memory?"""
        return getattr(self.inter_node, "through_host", False)

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Pending:
        """Have one rank of the host exchange these messages; all of them have to post the same, in the same order."""
        sender = self._posted % self.intra_node.size
        self._posted += 1
        own = self.inter_node.post(sends, receives, round) if sender == self.intra_node.rank else None
        return _OnHost(self.intra_node, sender, own, receives, round)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        return self.inter_node.average_(tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        self.inter_node.broadcast_(tensors, source)

    def gather(self, item: object) -> list[object]:
        return self.inter_node.gather(item)

    def close(self) -> None:
        """Does nothing: both transports belong to whoever made them."""


class _OnHost:
    """`own`: the exchange, on the rank that has posted it."""

    def __init__(
        self, intra_node: Transport, sender: int, own: Pending | None, receives: Mapping[int, Tensor], round: int
    ) -> None:
        self._intra_node, self._sender, self._own, self._receives, self._round = (
            intra_node,
            sender,
            own,
            receives,
            round,
        )

    def wait(self) -> Traffic:
        """The traffic between hosts; no bytes on the ranks that get the messages from their own host."""
        traffic = Traffic() if self._own is None else self._own.wait()
        others = [rank for rank in range(self._intra_node.size) if rank != self._intra_node.rank]
        for peer, message in sorted(self._receives.items()):
            if self._own is None:
                passed = self._intra_node.post({}, {self._sender: message}, self._round).wait()
                traffic.wait_seconds[peer] = sum(passed.wait_seconds.values())
            else:
                self._intra_node.post(dict.fromkeys(others, message), {}, self._round).wait()
        return traffic
