"""The ranks that shard a model: their hosts, their counterparts, and the connections between them.

Every rank has one counterpart on each host, which caches its weights and sums that host's gradients for it. A shard
therefore crosses the network once per host. Counterparts have the same local rank, modulo the size of a smaller host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from enum import IntEnum
from functools import cached_property, partial
from itertools import accumulate
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.allreduce.sharded.host import Host
from decent_opt.allreduce.sharded.outbox import Outbox
from decent_opt.collectives.gradient_access import ACCESS_RULE, expecting_access
from decent_opt.collectives.scratch import Scratch
from decent_opt.communication import Traffic, Transport, agreement, time_limit
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.groups import HOST_CHANNELS
from decent_opt.communication.hosts import consecutive_ranks, find_hosts, ranks_by_name
from decent_opt.communication.survey import survey
from decent_opt.communication.transport import DEFAULT_TIMEOUT, global_rank, send_and_receive
from decent_opt.communication.warm_up import connect_collectives, connect_sends
from decent_opt.config import DecentConfig
from decent_opt.errors import Disagreement

_ORDER_RULE = "Run the same modules in the same order on all ranks."
_HEADER_VALUES = 5
_ALIGNMENT = 16  # bytes

# For each world, the groups by their ranks and options. All models share them, and they last as long as the world.
_groups: WeakKeyDictionary[Any, dict[object, ShardGroup | None]] = WeakKeyDictionary()


class Operation(IntEnum):
    """What a header begins. All headers have one size, so that ranks that are out of step can tell."""

    ALL_GATHER = 1
    GRADIENT_ACCESS = 2
    CHECK = 3
    VERIFICATION = 4
    PAUSE = 5
    REDUCTION = 6


class ShardGroup:
    """The connections between ranks on several hosts. Construction is collective.

    Args:
        hosts: The transports' ranks on each host.
        control: Carries a few integers per collective on the CPU, where they cannot queue behind gradients.
        connect: Returns another transport between the same ranks, given the keywords of `DistributedTransport`.

    Attributes:
        host: The index of this rank's host.
        other_hosts: The other hosts, beginning with the next one.
        local_peers: The other ranks of this host.
        has_host_connections: Whether any host has several ranks. A rank that is alone on its host then connects to
            itself, because torch names a script's later groups after the number of groups that a rank is in.
        counterparts: This rank's counterparts on the other hosts.
        represented: The ranks of other hosts whose counterpart this rank is. With equal hosts they are `counterparts`.
        represented_on: Those on each host, and this rank itself on its own.
        owners: This rank and those that it represents.
    """

    def __init__(self, hosts: list[list[int]], control: Transport, connect: Callable[..., Transport]) -> None:
        self.hosts = hosts
        self.control = control
        self.rank = control.rank
        self.size = control.size
        self.host_of = {rank: host for host, ranks in enumerate(hosts) for rank in ranks}
        self.host = self.host_of[self.rank]
        self.other_hosts = [*range(self.host + 1, len(hosts)), *range(self.host)]
        self.local_ranks = hosts[self.host]
        self.local_peers = [rank for rank in self.local_ranks if rank != self.rank]
        self.has_host_connections = len(hosts) < self.size
        self.counterparts = [self.counterpart_on(host) for host in self.other_hosts]
        self.represented_on = [ranks[self.local_ranks.index(self.rank) :: len(self.local_ranks)] for ranks in hosts]
        self.represented = [owner for host in self.other_hosts for owner in self.represented_on[host]]
        network = survey(control, None)
        self.network = replace(network, workers=len(hosts), hosts=len(hosts), remote_share=1.0, machines=network.hosts)
        self.owners = [self.rank, *self.represented]
        self._connect = connect
        self._scratch = Scratch()
        self._remote_peers = sorted({*self.counterparts, *self.represented})
        self._neighbors = [*self.local_peers, *self._remote_peers]
        self._devices: set[torch.device] = set()
        self._host_messages: dict[torch.device, Transport] = {}
        self._control_traffic = Traffic()

    # Each connection costs GPU memory, so a job that steps aside makes none. Creating one is collective. Weights and
    # gradients have separate ones, because frameworks run them on different streams.

    @cached_property
    def weights(self) -> Transport:
        """The all-gather's connection between hosts."""
        return self._connect(carries="weights")

    @cached_property
    def gradients(self) -> Transport:
        """The reduce-scatter's connection between hosts."""
        return self._connect()

    @cached_property
    def host_weights(self) -> Host:
        """The all-gather's collectives inside this host."""
        return Host(self._connect_host(channels=HOST_CHANNELS, carries="weights"), self.hosts)

    @cached_property
    def host_gradients(self) -> Host:
        """The reduce-scatter's collectives inside this host."""
        return Host(self._connect_host(channels=HOST_CHANNELS), self.hosts)

    def host_messages(self, device: torch.device) -> Transport:
        """Return the connection for Muon's sends inside this host, whose ranks are local ones."""
        if device not in self._host_messages:
            self._host_messages[device] = self._connect_host(carries="Muon's updates")
            connect_sends(self._host_messages[device], device)
        return self._host_messages[device]

    @contextmanager
    def host_broadcast(self) -> Iterator[Callable[[Tensor], None]]:
        """Yield a function that broadcasts a contiguous tensor from this host's first rank to its others. Collective.

        The connection ends with the context, because a model is loaded before the job may step aside.
        """
        with closing(self._connect_host(channels=HOST_CHANNELS, carries="pretrained weights")) as host:
            yield lambda tensor: host.broadcast_([tensor.view(-1).view(torch.uint8)] if self.local_peers else [])

    @cached_property
    def outbox(self) -> Outbox:
        """The connections for messages in the background. The first use is collective."""
        return Outbox(self._connect(cpu_only=True), self._connect(cpu_only=True))

    def counterpart_on(self, host: int) -> int:
        """Return this rank's counterpart on a host. On its own host, that is the rank itself."""
        ranks = self.hosts[host]
        return ranks[self.local_ranks.index(self.rank) % len(ranks)]

    def use_device(self, device: torch.device) -> None:
        """Make all connections for tensors on this device. The first call is collective."""
        if device in self._devices:
            return
        self._devices.add(device)
        connect_sends(self.weights, device, self._remote_peers)
        connect_sends(self.gradients, device, self._remote_peers)
        if self.has_host_connections and device.type == "cuda":
            for host in (self.host_weights, self.host_gradients):
                if self.local_peers and (nccl := host.nccl(device)) is not None:
                    connect_collectives(nccl, device)

    def staging(self, device: torch.device, sizes: Sequence[int]) -> list[Tensor]:
        """Return aligned uint8 buffers of these lengths, which are valid until the next call on this stream."""
        spans = aligned(sizes)
        memory = self._scratch.take(torch.empty(0, device=device), spans[-1].stop)
        return [memory[span] for span in spans]

    def sum_by_host(self, operation: Operation, values: Sequence[int], count: int) -> list[list[int]]:
        """Return each host's wrapping sums of a few integers, in one round trip between hosts.

        Args:
            count: The number of pieces or updates, which must be the same on all ranks.
        """
        own = _wrapping_sum([values])
        total = _wrapping_sum([own, *self._begin(operation, count, dict.fromkeys(self.local_peers, own)).values()])
        remote = self._begin(operation, count, dict.fromkeys(self._remote_peers, total))
        return [total, *(remote[peer] for peer in self.counterparts)]

    def share(self, flags: Sequence[int], sizes: Sequence[int]) -> tuple[list[list[int]], dict[int, list[int]]]:
        """Return each host's wrapping sums of the flags, and the sizes of each represented rank, in one round trip."""
        local = self._exchange(dict.fromkeys(self.local_peers, flags), self.local_peers, len(flags))
        total = _wrapping_sum([flags, *local.values()])
        table = [*total, *sizes]
        remote = self._exchange(dict.fromkeys(self._remote_peers, table), self._remote_peers, len(table))
        sums = [total, *(remote[peer][: len(flags)] for peer in self.counterparts)]
        return sums, {owner: remote[owner][len(flags) :] for owner in self.represented}

    def exchange_checksums(self, nbytes: int, checksums: Mapping[int, int]) -> dict[int, list[int]]:
        """Begin an all-gather of `nbytes` per rank.

        Args:
            checksums: Those of this rank's shard and of its copies of the `represented` shards, by owner.

        Returns:
            For each neighbor, the checksums of its own shard and of its copy of this rank's.
        """
        values = {peer: (checksums[self.rank], checksums.get(peer, 0)) for peer in self._neighbors}
        return self._begin(Operation.ALL_GATHER, nbytes, values)

    def exchange_sizes(self, sizes: Mapping[int, int], senders: Sequence[int]) -> dict[int, int]:
        """Announce the size of a message to each of some peers, and return the sizes that `senders` announce."""
        received = self._exchange({peer: [size] for peer, size in sizes.items()}, senders, 1)
        return {peer: size for peer, (size,) in received.items()}

    def check_collective_access(self) -> None:
        """Verify that the other ranks access their gradients at this point too.

        Raises:
            Disagreement, PeerLost: If they are in an all-gather, or do not arrive.
        """
        with expecting_access(self.control):
            self._begin(Operation.GRADIENT_ACCESS, 0, dict.fromkeys(self._neighbors, ()))

    def check_collective_pause(self) -> None:
        """Verify that the other ranks pause or resume their collectives at this point too.

        Raises:
            Disagreement, PeerLost: If they are in another operation, or do not arrive.
        """
        self._begin(Operation.PAUSE, 0, dict.fromkeys(self._neighbors, ()))

    def take_control_traffic(self) -> Traffic:
        """Return what the checksums, sizes and flags have cost between hosts since the last call."""
        traffic = self._control_traffic
        self._control_traffic = Traffic()
        return traffic

    def _connect_host(self, **options: object) -> Transport:
        """Connect only this host's ranks, which on a wider communicator would get as few channels as the network."""
        members = [global_rank(self.control, rank) for rank in self.local_ranks]
        return self._connect(members=members, cpu_only=not self.local_peers, **options)

    def _begin(self, operation: Operation, size: int, values: Mapping[int, Sequence[int]]) -> dict[int, list[int]]:
        """Swap a few integers with each of these peers, and verify that it begins the same operation."""
        headers = {
            peer: [operation.value, size, *own, *[0] * (_HEADER_VALUES - len(own))] for peer, own in values.items()
        }
        received = self._exchange(headers, list(values), 2 + _HEADER_VALUES)
        for peer, (their_operation, their_size, *_) in received.items():
            if (their_operation, their_size) == (operation, size):
                continue
            ranks = f"ranks {global_rank(self.control, self.rank)} and {global_rank(self.control, peer)}"
            if Operation.PAUSE in (operation, their_operation):
                raise Disagreement(f"All ranks must pause decent-opt at the same step, but only one of {ranks} does.")
            if Operation.GRADIENT_ACCESS in (operation, their_operation):
                raise Disagreement(f"{ACCESS_RULE} Only one of {ranks} has accessed them.")
            if operation == their_operation == Operation.ALL_GATHER:
                raise Disagreement(
                    f"All ranks must gather the same parameters, got shards of {size} and {their_size} bytes on "
                    f"{ranks}. {_ORDER_RULE}"
                )
            raise Disagreement(
                f"All ranks must gather the same parameters in each pass, but {ranks} differ. {_ORDER_RULE} "
                "If they only call them in different ways, set strict_cache=True."
            )
        return {peer: header[2 : 2 + len(values[peer])] for peer, header in received.items()}

    def _exchange(self, sends: Mapping[int, Sequence[int]], senders: Sequence[int], count: int) -> dict[int, list[int]]:
        outgoing = {peer: torch.tensor(values, dtype=torch.int64, device="cpu") for peer, values in sends.items()}
        incoming = {peer: torch.empty(count, dtype=torch.int64, device="cpu") for peer in senders}
        traffic = send_and_receive(self.control, outgoing, incoming)
        for peer in self.local_peers:
            traffic.sent.pop(peer, None)
            traffic.received.pop(peer, None)
        if traffic.sent or traffic.received:
            self._control_traffic.include(traffic)
        return {peer: values.tolist() for peer, values in incoming.items()}


def aligned(sizes: Sequence[int]) -> list[slice]:
    """Return consecutive spans of these lengths, which begin where the kernels can read messages."""
    starts = accumulate((size + -size % _ALIGNMENT for size in sizes), initial=0)
    return [slice(start, start + size) for start, size in zip(starts, sizes, strict=False)]


def _wrapping_sum(rows: Iterable[Sequence[int]]) -> list[int]:
    return [(sum(column) + 2**63) % 2**64 - 2**63 for column in zip(*rows, strict=True)]


def shard_group(process_group: dist.ProcessGroup | None, config: DecentConfig) -> ShardGroup | None:
    """Return the connections of a process group's ranks, or None if all are on one host.

    The first call for these ranks is collective over them. Other ranks take no part, and may never build the model.
    """
    members = tuple(dist.get_process_group_ranks(process_group or dist.group.WORLD))
    timeout = config.timeout or time_limit(process_group) or DEFAULT_TIMEOUT
    known = _groups.setdefault(dist.group.WORLD, {})
    key = members, dist.get_backend(process_group), config.host_size, timeout
    if key not in known:
        known[key] = _connect(process_group, config.host_size, timeout) if len(members) > 1 else None
    return known[key]


def _connect(process_group: dist.ProcessGroup | None, host_size: int | str | None, timeout: float) -> ShardGroup | None:
    connect = partial(DistributedTransport, process_group, timeout)
    control = connect(cpu_only=True, carries="the checksums of weights")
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
    return ShardGroup(hosts, control, connect)
