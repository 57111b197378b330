"""The transports of a replica, and its layout over the ranks of a host: one rank, copies or shards."""

from __future__ import annotations

from typing import NamedTuple

from decent_opt.communication import Transport
from decent_opt.communication.transport import senders_of, weights_of, world_of


class Transports(NamedTuple):
    """A worker's transports, and the layout of its replica over the ranks of its host.

    Attributes:
        inter_node: The transport to the workers that this one mixes with.
        intra_node: The transport to the other ranks of this host, or None if ranks are not grouped into hosts.
        sharded: Whether the ranks of a host hold shards of one replica instead of copies of it.
        shard_state: Whether they hold copies, and each rank steps and mixes only a subset of the parameters.
    """

    inter_node: Transport
    intra_node: Transport | None = None
    sharded: bool = False
    shard_state: bool = False

    @property
    def have_copies(self) -> bool:
        """Whether the ranks of a host hold identical copies of the replica."""
        return self.intra_node is not None and not self.sharded

    @property
    def shards(self) -> Transport | None:
        """The transport to the ranks that step and mix the other shards of this replica, or None if there are none."""
        return self.intra_node if self.sharded or self.shard_state else None

    @property
    def each_holds_all(self) -> bool:
        """Whether there are hosts, and each of their ranks updates and exchanges the whole replica."""
        return self.intra_node is not None and self.shards is None

    @property
    def senders(self) -> int:
        """The number of ranks that divide a worker's messages among them: all that the smallest host has."""
        if self.intra_node is None or not self.each_holds_all:
            return 1
        return senders_of(self.inter_node, self.intra_node)

    @property
    def effective_workers(self) -> float:
        """The factor by which the workers' weighted mean has less variance than one of them; n with equal weights."""
        weights = weights_of(self.inter_node)
        return sum(weights) ** 2 / sum(weight**2 for weight in weights)

    def is_sharded_over(self, size: int | str | None) -> bool:
        """Return whether a `host_size` or `shard_group_size` only describes the shards that the replica already has."""
        return self.sharded and size in ("auto", "host", 1 if self.intra_node is None else self.intra_node.size)


def ask_everyone(item: object, inter_node: Transport, intra_node: Transport | None) -> list[object]:
    """Gather a small item from every rank, in the same order on all ranks.

    This is a collective call, first across hosts and then within each host. The ranks of a host run rounds together, so
    they must base decisions on the same answers, not only on those of their counterparts on other hosts.

    Args:
        item: This rank's contribution.
        inter_node: The transport to this rank's counterparts on other hosts.
        intra_node: The transport to the other ranks of this host, or None if each host has one rank.
    """
    if (world := world_of(inter_node)) is not None:
        return world.gather(item)
    answers = inter_node.gather(item)
    if intra_node is None:
        return answers
    by_local_rank = intra_node.gather(answers)
    return [answer for rank_answers in by_local_rank for answer in rank_answers]
