"""The ranks that shard a model: their hosts, their counterparts, and the connections between them.

Every rank has one counterpart on each host, which caches its weights and sums that host's gradients for it. A shard
therefore crosses the network once per host. Counterparts have the same local rank, modulo the size of a smaller host.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import IntEnum
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from decent_opt.algorithms.gradient_allreduce.scratch import Scratch
from decent_opt.communication import Transport, agreement, time_limit
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.hosts import consecutive_ranks, find_hosts, ranks_by_name
from decent_opt.communication.survey import survey
from decent_opt.communication.transport import global_rank, send_and_receive
from decent_opt.communication.watchdog import alarm
from decent_opt.config import DecentConfig
from decent_opt.errors import Disagreement, PeerLost

logger = logging.getLogger(__name__)

_ACCESS_RULE = (
    "Gradients must be accessed on all ranks or on none between micro-batches, because their sum is completed on "
    "access. Set micro_batches=1 to send them in every micro-batch instead."
)
_WARN_SECONDS = 30.0

# For each world, the groups by their ranks and options. All models share them, and they last as long as the world.
_groups: WeakKeyDictionary[Any, dict[object, ShardGroup | None]] = WeakKeyDictionary()


class _Operation(IntEnum):
    ALL_GATHER = 1
    GRADIENT_ACCESS = 2


class ShardGroup:
    """The connections between ranks on several hosts. Construction is collective.

    Args:
        hosts: The transports' ranks on each host.
        control: Carries a few integers per collective on the CPU, where they cannot queue behind gradients.
        weights, gradients: Carry the two collectives, which frameworks run on different streams.

    Attributes:
        host: The index of this rank's host.
        local_peers: The other ranks of this host.
        counterparts: This rank's counterparts on the other hosts.
        represented: The ranks of other hosts whose counterpart this rank is. With equal hosts they are `counterparts`.
    """

    def __init__(self, hosts: list[list[int]], control: Transport, weights: Transport, gradients: Transport) -> None:
        self.hosts = hosts
        self.control = control
        self.weights = weights
        self.gradients = gradients
        self.rank = control.rank
        self.size = control.size
        self.host = next(host for host, ranks in enumerate(hosts) if self.rank in ranks)
        self.local_ranks = hosts[self.host]
        self.local_peers = [rank for rank in self.local_ranks if rank != self.rank]
        others = [host for host in range(len(hosts)) if host != self.host]
        self.counterparts = [self.counterpart_on(host) for host in others]
        self.represented = [turn[self.rank] for host in others for turn in self.turns(host) if self.rank in turn]
        self.network = replace(survey(control, None), workers=len(hosts), hosts=len(hosts))
        self.scratch = Scratch()
        self._neighbors = sorted({*self.local_peers, *self.counterparts, *self.represented})
        self._devices: set[torch.device] = set()

    def counterpart_on(self, host: int) -> int:
        """Return this rank's counterpart on a host. On its own host, that is the rank itself."""
        ranks = self.hosts[host]
        return ranks[self.local_ranks.index(self.rank) % len(ranks)]

    def turns(self, host: int) -> list[dict[int, int]]:
        """Map this host's ranks to those of `host` that they represent. A larger host takes several such turns."""
        owners = self.hosts[host]
        firsts = range(0, len(owners), len(self.local_ranks))
        return [dict(zip(self.local_ranks, owners[first:], strict=False)) for first in firsts]

    def use_device(self, device: torch.device) -> None:
        """Make NCCL connect its communicators, in a first call in which all ranks must take part."""
        if device.type != "cpu" and device not in self._devices:
            self._devices.add(device)
            for transport in (self.weights, self.gradients):
                transport.average_([torch.zeros(1, device=device)])

    def exchange_checksums(self, nbytes: int, checksums: Mapping[int, int]) -> dict[int, list[int]]:
        """Begin an all-gather of `nbytes` per rank.

        Args:
            checksums: Those of this rank's shard and of its copies of the `represented` shards, by owner.

        Returns:
            For each neighbor, the checksums of its own shard and of its copy of this rank's.
        """
        values = {peer: (checksums[self.rank], checksums.get(peer, 0)) for peer in self._neighbors}
        return self._begin(_Operation.ALL_GATHER, nbytes, values)

    def exchange_sizes(self, sizes: Mapping[int, int], senders: Sequence[int]) -> dict[int, int]:
        """Announce the size of a message to each of some peers, and return the sizes that `senders` announce."""
        received = self._exchange({peer: [size] for peer, size in sizes.items()}, senders, 1)
        return {peer: size for peer, (size,) in received.items()}

    def check_collective_access(self) -> None:
        """Verify that the other ranks access their gradients at this point too.

        Raises:
            Disagreement, PeerLost: If they are in an all-gather, or do not arrive.
        """
        control = self.control
        if isinstance(control, DistributedTransport):
            # They may be waiting for this rank in the script's own collective. The error with the cause comes first.
            control.wait_up_to(control.timeout / 2)
        try:
            with alarm(_WARN_SECONDS, partial(logger.warning, _ACCESS_RULE)):
                self._begin(_Operation.GRADIENT_ACCESS, 0, dict.fromkeys(self._neighbors, (0, 0)))
        except PeerLost as error:
            raise PeerLost(f"{_ACCESS_RULE} {error}", rank=error.rank, round=error.round) from error
        if isinstance(control, DistributedTransport):
            control.wait_up_to(control.timeout * 2)

    def _begin(self, operation: _Operation, nbytes: int, values: Mapping[int, Sequence[int]]) -> dict[int, list[int]]:
        """Swap two integers with each neighbor, and verify that it begins the same operation."""
        headers = {peer: [operation.value, nbytes, *pair] for peer, pair in values.items()}
        received = self._exchange(headers, self._neighbors, 4)
        for peer, (their_operation, their_bytes, *_) in received.items():
            ranks = f"ranks {global_rank(self.control, self.rank)} and {global_rank(self.control, peer)}"
            if their_operation != operation:
                raise Disagreement(f"{_ACCESS_RULE} Only one of {ranks} has accessed them.")
            if their_bytes != nbytes:
                raise Disagreement(
                    f"All ranks must gather the same parameters, got shards of {nbytes} and {their_bytes} bytes on "
                    f"{ranks}. Run the same modules in the same order on all ranks."
                )
        return {peer: header[2:] for peer, header in received.items()}

    def _exchange(self, sends: Mapping[int, list[int]], senders: Sequence[int], count: int) -> dict[int, list[int]]:
        outgoing = {peer: torch.tensor(values, dtype=torch.int64, device="cpu") for peer, values in sends.items()}
        incoming = {peer: torch.empty(count, dtype=torch.int64, device="cpu") for peer in senders}
        send_and_receive(self.control, outgoing, incoming)
        return {peer: values.tolist() for peer, values in incoming.items()}


def shard_group(process_group: dist.ProcessGroup | None, config: DecentConfig) -> ShardGroup | None:
    """Return the connections of a process group's ranks, or None if all are on one host.

    The first call for these ranks is collective over them. Other ranks take no part, and may never build the model.
    """
    members = tuple(dist.get_process_group_ranks(process_group))
    timeout = config.explicit_timeout or time_limit(process_group) or config.timeout
    known = _groups.setdefault(dist.group.WORLD, {})
    key = members, dist.get_backend(process_group), config.host_size, timeout
    if key not in known:
        known[key] = _connect(process_group, config.host_size, timeout) if len(members) > 1 else None
    return known[key]


def _connect(process_group: dist.ProcessGroup | None, host_size: int | str | None, timeout: float) -> ShardGroup | None:
    connect = partial(DistributedTransport, process_group, timeout)
    control = connect(cpu_only=True)
    with agreement(control) as fingerprint:
        fingerprint["host_size"] = str(host_size or "auto")
    if isinstance(host_size, int):  # It counts the ranks of the world, of which this group may have only some.
        host_of = {rank: str(ranks[0]) for ranks in consecutive_ranks(host_size) for rank in ranks}
        hosts = list(ranks_by_name([host_of[rank] for rank in control.in_world]).values())
    else:
        hosts = find_hosts(control)
    if len(hosts) == 1:
        control.close()
        return None
    return ShardGroup(hosts, control, connect(), connect())
