"""Hierarchical communication: average gradients within a host at every step, and mix parameters across hosts.

`local_steps/hosts.py` decides whether hosts are the workers, and `host_groups` lets a script create the groups itself.

`HostTransport` connects hosts whose ranks hold copies of one replica, so that each message crosses the slow link only
once. All ranks of a host compute the same messages. The first rank exchanges the first message with its counterparts on
the other hosts, the second rank the second message, and so on, which uses all network interfaces. Only as many
ranks take turns as the smallest host has. Each forwards what it receives to the other ranks of its host through shared
memory (`host_broadcast.py`), so they stay bit-identical. Each rank's optimizer state is complete, except with
`shard_state`, where every rank must save its part.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from typing import Any

import torch.distributed as dist
from torch import Tensor

from decent_opt._signatures import signature
from decent_opt.communication.gather import gather_in_group
from decent_opt.communication.host_broadcast import HostBroadcast
from decent_opt.communication.message_thread import MessageThread
from decent_opt.communication.transport import Pending, Traffic, Transport, global_rank, senders_of
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Hosts:
    """The two process groups of this rank.

    Attributes:
        intra_node: the ranks on this rank's host.
        inter_node: the ranks with the same local rank, one on each host. If some host has no such rank, it is torch's
            `NON_GROUP_MEMBER`.
        unequal: the ranks of each host if their numbers differ, and otherwise None.
    """

    intra_node: dist.ProcessGroup
    inter_node: dist.ProcessGroup
    unequal: list[list[int]] | None = None


class ShardedHosts(Hosts):
    """The two process groups of this rank when each host shards one replica, with a part of every tensor per rank.

    Each rank mixes its shard with the ranks in `inter_node`, which hold the same shard of the other replicas.
    """


def host_groups(host_size: int | None = None) -> Hosts:
    """Create the intra-node and inter-node process groups. All ranks must call this function.

    Args:
        host_size: the number of consecutive ranks per host, as numbered by torchrun. If None, ranks are grouped by
            host name and torchrun's node rank, regardless of how the launcher numbered them. Rank 0 warns if this
            finds only one host, unless the launcher reports that all ranks are on one machine.
    """
    return groups_of(_named_hosts(dist.get_world_size()) if host_size is None else consecutive_ranks(host_size))


def find_hosts(transport: Transport, host_size: int | str | None = None) -> list[list[int]]:
    """Return the transport's ranks on each host. All its ranks must call this function with the same `host_size`.

    Args:
        host_size: the number of consecutive ranks per host. With "auto" or None, ranks are grouped by `host_name`, and
            the hosts may have different numbers of ranks.
    """
    if host_size is None or isinstance(host_size, str):
        return list(_detect_hosts(transport.gather).values())
    return consecutive_ranks(host_size, transport.size)


def host_name() -> str:
    """Return a name that the ranks of one host share. Containers on two nodes may have the same hostname."""
    node = os.environ.get("GROUP_RANK", os.environ.get("NODE_RANK"))  # from torchrun, or from Lightning
    return socket.gethostname() if node is None else f"{socket.gethostname()} (node {node})"


def consecutive_ranks(host_size: int, world: int | None = None) -> list[list[int]]:
    """Return the ranks of each host. Raises `ConfigError` unless `host_size` divides the world size."""
    world = world or dist.get_world_size()
    if host_size < 1 or world % host_size:
        raise ConfigError(f"host_size must be a divisor of the {world} ranks, got {host_size}")
    return [list(range(first, first + host_size)) for first in range(0, world, host_size)]


def ranks_by_name(names: Sequence[str]) -> dict[str, list[int]]:
    """Map each host name to its ranks, given the host name of each rank."""
    hosts: dict[str, list[int]] = {}
    for rank, name in enumerate(names):
        hosts.setdefault(name, []).append(rank)
    return hosts


def groups_of(hosts: list[list[int]], limit: float | None = None) -> Hosts:
    """Create the process groups for the given ranks of each host. All ranks must call this function.

    Args:
        limit: the timeout of the groups in seconds, or None for torch's default.

    Raises:
        ConfigError: if this version of torch cannot preserve the order of the ranks.
    """
    counterparts = [list(ranks) for ranks in zip(*hosts, strict=False)]
    options: dict[str, Any] = {} if limit is None else {"timeout": timedelta(seconds=limit)}
    # A host must have the same rank in every inter-node group. With hosts [0, 3] and [1, 2], sorted groups would give
    # each host rank 0 in one group and rank 1 in the other.
    if any(ranks != sorted(ranks) for ranks in counterparts):
        if "sort_ranks" not in signature(dist.new_group).parameters:
            raise ConfigError(
                f"hosts must have their ranks assigned in blocks or round-robin with this version of torch, got {hosts}"
            )
        options["sort_ranks"] = False
    # torch requires every rank to create every group, in the same order. Each rank keeps the two that it belongs to.
    intra_node: list[Any] = [dist.new_group(ranks, **options) for ranks in hosts]
    inter_node = [dist.new_group(ranks, **options) for ranks in counterparts]
    rank = dist.get_rank()
    host, local_rank = next((host, ranks.index(rank)) for host, ranks in enumerate(hosts) if rank in ranks)
    across: Any = inter_node[local_rank] if local_rank < len(inter_node) else dist.GroupMember.NON_GROUP_MEMBER
    return Hosts(intra_node[host], across, hosts if len(set(map(len, hosts))) > 1 else None)


class HostTransport:
    """A transport between hosts, whose ranks take turns exchanging the messages.

    Args:
        inter_node: the connection to the counterparts on the other hosts.
        intra_node: the connection to the ranks on this host.

    Attributes:
        in_world, message_thread: see `DistributedTransport`.
    """

    def __init__(self, inter_node: Transport, intra_node: Transport) -> None:
        self.inter_node = inter_node
        self.intra_node = intra_node
        self.rank = inter_node.rank
        self.size = inter_node.size
        self.in_world = [global_rank(inter_node, rank) for rank in range(inter_node.size)]
        self.message_thread: MessageThread = getattr(inter_node, "message_thread", None) or MessageThread()
        self._host = HostBroadcast(intra_node)
        self._posted = 0

    @property
    def through_host(self) -> bool:
        """Whether messages from an accelerator are staged in host memory."""
        return getattr(self.inter_node, "through_host", False)

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Pending:
        """Post messages on one rank of the host. All its ranks must post the same messages in the same order."""
        sender = self._posted % senders_of(self.inter_node, self.intra_node)
        self._posted += 1
        own = self.inter_node.post(sends, receives, round) if sender == self.intra_node.rank else None
        return _OnHost(self._host, sender, own, receives, round)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        return self.inter_node.average_(tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        self.inter_node.broadcast_(tensors, source)

    def gather[Item](self, item: Item) -> list[Item]:
        return self.inter_node.gather(item)

    def close(self) -> None:
        """Do nothing, since both underlying transports are owned by the caller."""


def _detect_hosts(gather: Callable[[str], Sequence[Any]]) -> dict[str, list[int]]:
    return ranks_by_name(gather(host_name()))


def _named_hosts(world: int) -> list[list[int]]:
    hosts = _detect_hosts(gather_in_group)
    # torchrun sets LOCAL_WORLD_SIZE. If it equals the world size, the job is on one machine and needs no warning.
    if len(hosts) == 1 and world > 1 and dist.get_rank() == 0 and os.environ.get("LOCAL_WORLD_SIZE") != str(world):
        _warn_of_one_host(socket.gethostname(), world)
    return list(hosts.values())


@cache  # warn only once, however many groups a script creates
def _warn_of_one_host(name: str, ranks: int) -> None:
    logger.warning(
        "All %d ranks have the same host name, %r, and count as one host, so DDP averages gradients over all of them "
        "at every step and no gossip takes place. If they are on several hosts, pass the number of ranks per host: "
        "host_groups(GPUS_PER_HOST)",
        ranks,
        name,
    )


class _OnHost:
    """A pending inter-node exchange whose received messages are forwarded within the host.

    `own` is the exchange itself on the rank that posted it, and None on the other ranks.
    """

    def __init__(
        self, host: HostBroadcast, sender: int, own: Pending | None, receives: Mapping[int, Tensor], round: int
    ) -> None:
        self._host = host
        self._sender = sender
        self._own = own
        self._receives = receives
        self._round = round

    def wait(self) -> Traffic:
        """Wait for the messages and return the inter-node traffic, which has no bytes on ranks that did not post."""
        traffic = Traffic() if self._own is None else self._own.wait()
        for peer, message in sorted(self._receives.items()):
            began = time.perf_counter()
            self._host.broadcast_(message, self._sender, self._round)
            if self._own is None:
                traffic.wait_seconds[peer] = time.perf_counter() - began
        return traffic
