"""The order in which one rank exchanges the batches of a reduce-scatter with the other hosts.

In each round, every owner receives one batch from every other host. Host h sends to host h + 1, then to h + 2, and so
on. Every link is thus busy in both directions, and the staging memory does not grow with the number of hosts.
"""

from __future__ import annotations

from functools import cache, cached_property, partial
from itertools import pairwise
from typing import NamedTuple

from decent_opt.allreduce.sharded.group import ShardGroup, aligned
from decent_opt.allreduce.sharded.layout import BufferLayout
from decent_opt.allreduce.sharded.messages import Batch, batch_elements, batches_of
from decent_opt.collectives.turns import WHOLE, Turn


class Exchange(NamedTuple):
    """Sends to the owners on one host, and a receive from this rank's counterpart on another. Either may be absent.

    Attributes:
        spans: Where the incoming message and each outgoing one are in the staging memory.
    """

    outgoing: list[Batch]
    sender: int
    incoming: Batch | None
    spans: list[slice]


class Section(NamedTuple):
    """The batches that begin in one range of the rows, on one link. All ranks have equally many sections.

    Attributes:
        nbytes: About what an owner receives. It is the same on all ranks.
    """

    outgoing: list[Batch]
    sender: int
    incoming: list[Batch]
    nbytes: int


class Schedule:
    """Everything about a reduce-scatter that depends only on its layout, its group, its bits and its turn.

    Attributes:
        outgoing: The batches that this rank sends or holds, in order.
        message_bytes: The staging memory of the largest exchange.
    """

    def __init__(self, group: ShardGroup, layout: BufferLayout, bits: int | None, turn: Turn = WHOLE) -> None:
        batches = cache(partial(batches_of, layout, bits=bits))
        links = []
        for index, (target, source) in enumerate(zip(group.other_hosts, reversed(group.other_hosts), strict=True)):
            # An owner's senders take different turns, so that its gradient is equally late in all rows.
            shifted = turn.later(index * max(1, turn.period // len(group.other_hosts)))
            rows = [batches(owner, turn=shifted) for owner in (group.rank, *group.represented_on[target])]
            links.append((group.counterpart_on(source), rows))
        self.exchanges: list[Exchange] = []
        for round in range(max(len(row) for _, rows in links for row in rows)):
            for sender, (own, *others) in links:
                outgoing = [row[round] for row in others if round < len(row)]
                incoming = own[round] if round < len(own) else None
                spans = aligned([incoming.nbytes if incoming else 0, *(batch.nbytes for batch in outgoing)])
                if outgoing or incoming:
                    self.exchanges.append(Exchange(outgoing, sender, incoming, spans))
        self.outgoing = [batch for exchange in self.exchanges for batch in exchange.outgoing]
        self.message_bytes = max((exchange.spans[-1].stop for exchange in self.exchanges), default=0)
        self._links = links
        self._bounds = layout.bounds
        self._batch_elements = batch_elements(bits)
        self._bits = bits or 8 * layout.dtype.itemsize

    @cached_property
    def sections(self) -> list[Section]:
        """The same batches for a `TransferQueue`, which all ranks must cut into transfers at the same points."""
        width = max(stop - start for start, stop in pairwise(self._bounds))
        sections = []
        for start in range(0, width, self._batch_elements):
            span = range(start, min(start + self._batch_elements, width))
            for sender, (own, *others) in self._links:
                outgoing = [batch for row in others for batch in row if batch.span.start in span]
                incoming = [batch for batch in own if batch.span.start in span]
                sections.append(Section(outgoing, sender, incoming, len(span) * self._bits // 8))
        return sections
