"""The order in which one rank exchanges the batches of a reduce-scatter with the other hosts.

In each round, every owner receives one batch from every other host. Host h sends to host h + 1, then to h + 2, and so
on. Every link is thus busy in both directions, and the staging memory does not grow with the number of hosts.
"""

from __future__ import annotations

from typing import NamedTuple

from decent_opt.collectives.sharded.group import ShardGroup, aligned
from decent_opt.collectives.sharded.layout import BufferLayout
from decent_opt.collectives.sharded.messages import Batch, batches_of


class Exchange(NamedTuple):
    """Sends to the owners on one host, and a receive from this rank's counterpart on another. Either may be absent.

    Attributes:
        spans: Where the incoming message and each outgoing one are in the staging memory.
    """

    outgoing: list[Batch]
    sender: int
    incoming: Batch | None
    spans: list[slice]


class Schedule:
    """Everything about a reduce-scatter that depends only on its layout, its group and its bits.

    Attributes:
        outgoing: The batches that this rank sends or holds, in order.
        message_bytes: The staging memory of the largest exchange.
    """

    def __init__(self, group: ShardGroup, layout: BufferLayout, bits: int | None) -> None:
        batches = {owner: batches_of(layout, owner, bits) for owner in group.owners}
        self.exchanges: list[Exchange] = []
        for round in range(max(map(len, batches.values()))):
            now = {owner: own[round] for owner, own in batches.items() if round < len(own)}
            for target, source in zip(group.other_hosts, reversed(group.other_hosts), strict=True):
                outgoing = [now[owner] for owner in group.represented_on[target] if owner in now]
                incoming = now.get(group.rank)
                spans = aligned([incoming.nbytes if incoming else 0, *(batch.nbytes for batch in outgoing)])
                if outgoing or incoming:
                    self.exchanges.append(Exchange(outgoing, group.counterpart_on(source), incoming, spans))
        self.outgoing = [batch for exchange in self.exchanges for batch in exchange.outgoing]
        self.message_bytes = max((exchange.spans[-1].stop for exchange in self.exchanges), default=0)
