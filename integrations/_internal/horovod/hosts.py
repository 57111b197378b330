"""Connect Horovod's ranks inside each host and across hosts, without process sets.

Horovod creates process sets only in `hvd.init`, unless an environment variable is set. They are not needed here: all
hosts take the same steps together, so one all-to-all of all ranks carries the messages of every group.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.communication import Traffic, Transport
from decent_opt.communication.hosts import find_hosts
from decent_opt.communication.transport import Pending

logger = logging.getLogger(__name__)


def split_by_host(everyone: Transport, host_size: int | str) -> tuple[Transport, Transport | None]:
    """Return the transports to this rank's counterparts on the other hosts, and to the ranks of its own host.

    As in `connect_two_levels`, the result is `everyone` and None if all ranks run on one host, or if the hosts have
    different numbers of ranks. This is a collective, and all ranks must pass the same `host_size`.
    """
    hosts = find_hosts(everyone, host_size)
    if len(hosts) in (1, everyone.size):
        return everyone, None
    sizes = [len(ranks) for ranks in hosts]
    if len(set(sizes)) > 1:
        if everyone.rank == 0:
            logger.warning("The hosts have different numbers of ranks, %s, so all traffic is quantized.", sizes)
        return everyone, None
    own_host = next(ranks for ranks in hosts if everyone.rank in ranks)
    local_rank = own_host.index(everyone.rank)
    return Subgroup(everyone, [ranks[local_rank] for ranks in hosts]), Subgroup(everyone, own_host)


class Subgroup:
    """A transport among some ranks of another one. All other ranks must make the same calls in their own subgroups.

    `average_` and `broadcast_` are meant for small tensors, because they send them to every rank.

    Attributes:
        everyone: The other transport, over which `sparse` agrees on the number of its calls.
    """

    def __init__(self, everyone: Transport, members: list[int]) -> None:
        self.everyone = everyone
        self._members = members
        self.rank = members.index(everyone.rank)
        self.size = len(members)

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Pending:
        outgoing = {self._members[peer]: message for peer, message in sends.items()}
        incoming = {self._members[peer]: message for peer, message in receives.items()}
        return _SubgroupPending(self.everyone.post(outgoing, incoming, round), self._members)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        for tensor in tensors:
            tensor.copy_(self._stack(tensor).mean(0))
        return (self.everyone.size - 1) * sum(tensor.nbytes for tensor in tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        for tensor in tensors:
            tensor.copy_(self._stack(tensor)[source])

    def gather[Item](self, item: Item) -> list[Item]:
        items = self.everyone.gather(item)
        return [items[member] for member in self._members]

    def close(self) -> None:
        """Do nothing, because the caller owns the underlying transport."""

    def _stack(self, tensor: Tensor) -> Tensor:
        return torch.stack(self.gather(tensor.cpu()))


@dataclass
class _SubgroupPending:
    pending: Pending
    members: list[int]

    def wait(self) -> Traffic:
        """Wait for the exchange, and return its traffic with the subgroup's ranks as keys."""
        traffic = self.pending.wait()
        sent = {self.members.index(peer): nbytes for peer, nbytes in traffic.sent.items()}
        received = {self.members.index(peer): nbytes for peer, nbytes in traffic.received.items()}
        return Traffic(sent, received, traffic.wait_seconds)
