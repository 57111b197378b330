"""The exact part of both collectives, among the ranks of one host and in place.

A buffer has one row per rank of the shard group. Of each host's rows, the rank with local index i stands for the i-th,
and in further *turns* for every g-th after it if that host has more than our g ranks.

With NCCL, a turn of g equal, consecutive rows is one native collective. Any other turn takes a broadcast or a reduce
per row. Neither sends point to point, for which NCCL needs large buffers per peer. gloo is faster with sends.

The native collectives of several hosts' rows are coalesced into one launch. A large buffer takes several *stages*, so
that copies and transfers can overlap with them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor

from decent_opt.collectives.scratch import Scratch
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.transport import Transport, send_and_receive
from decent_opt.compression.base import wide

SEND_ELEMENTS = 2**23  # of a row in one exchange over gloo, which bounds the memory for the received terms
STAGE_BYTES = 2**28  # take about 1 ms over NVLink, beside which a launch is negligible

Bounds = Sequence[int]
"""Where each row begins in a flat buffer, and where the last one ends. It is a `range` if all rows are equally long."""


def stages(hosts: Sequence[int], buffer: Tensor) -> list[Sequence[int]]:
    """Cut a list of all hosts into the stages of a collective on this buffer.

    Nothing but its size may decide, because NCCL's rounding depends on what it coalesces and a resumed run must agree.
    """
    count = min(len(hosts), 1 + buffer.nbytes // STAGE_BYTES)
    bounds = (len(hosts) * stage // count for stage in range(count + 1))
    return [hosts[start:stop] for start, stop in pairwise(bounds)]


class Host:
    """The collectives over one connection between this host's ranks. They are ordered on the current stream.

    Args:
        hosts: The owners of the rows, by host.
    """

    def __init__(self, transport: Transport, hosts: Sequence[Sequence[int]]) -> None:
        self._transport = transport
        self._rank = transport.rank
        size = transport.size
        self._turns = [[_Turn(owners[i : i + size], size) for i in range(0, len(owners), size)] for owners in hosts]
        if size == 1:  # It stands for all rows.
            self._turns = [[] for _ in hosts]
        self._scratch = Scratch()

    def all_gather_(self, buffer: Tensor, bounds: Bounds, *hosts: int, first_row: Tensor | None = None) -> None:
        """Copy each row of these hosts' owners from the rank that stands for it to the other ranks.

        Args:
            first_row: This rank's row of the first host, if it is not in the buffer yet. That requires `is_native`.
        """
        nccl = self.nccl(buffer.device)
        blocks = []
        for turn in (turn for host in hosts for turn in self._turns[host]):
            if nccl is None:
                receives = turn.rows(buffer, bounds)
                own = receives.pop(self._rank, buffer[:0])
                send_and_receive(self._transport, dict.fromkeys(self._peers(), own), receives)
            elif turn.is_block and isinstance(bounds, range):
                blocks.append((turn.block(buffer, bounds), turn.row(buffer, bounds, self._rank)))
            else:
                for source, row in turn.rows(buffer, bounds).items():
                    nccl.broadcast_([row], source)
        if nccl is not None and blocks:
            if first_row is not None:
                blocks[0] = blocks[0][0], first_row
            nccl.all_gather_coalesced_(blocks)

    def reduce_scatter_(self, buffer: Tensor, bounds: Bounds, *hosts: int) -> None:
        """Sum each row of these hosts' owners on the rank that stands for it. The other rows are then undefined."""
        nccl = self.nccl(buffer.device)
        blocks = []
        for turn in (turn for host in hosts for turn in self._turns[host]):
            if nccl is None:
                self._sum_with_sends_(turn.rows(buffer, bounds))
            elif turn.is_block and isinstance(bounds, range):
                blocks.append((turn.row(buffer, bounds, self._rank), turn.block(buffer, bounds)))
            else:
                for target, row in turn.rows(buffer, bounds).items():
                    nccl.reduce_(row, target)
        if nccl is not None and blocks:
            nccl.reduce_scatter_coalesced_(blocks)

    def is_native(self, device: torch.device, host: int) -> bool:
        """Return whether a host's equally long rows take exactly one native collective."""
        return [turn.is_block for turn in self._turns[host]] == [True] and self.nccl(device) is not None

    def nccl(self, device: torch.device) -> DistributedTransport | None:
        """Return the transport if its native collectives serve this device."""
        transport = self._transport
        is_nccl = isinstance(transport, DistributedTransport) and transport.is_stream_ordered(device)
        return transport if is_nccl else None  # type: ignore[return-value]

    def _peers(self) -> list[int]:
        return [peer for peer in range(self._transport.size) if peer != self._rank]

    def _sum_with_sends_(self, rows: dict[int, Tensor]) -> None:
        peers = self._peers()
        for start in range(0, max(map(Tensor.numel, rows.values()), default=0), SEND_ELEMENTS):
            sends = {rank: row[start : start + SEND_ELEMENTS] for rank, row in rows.items()}
            own = sends.pop(self._rank, None)
            if own is None or not own.numel():
                send_and_receive(self._transport, sends, {})
                continue
            terms = self._scratch.take(own, len(peers) * own.nbytes).view(own.dtype).view(len(peers), -1).unbind()
            send_and_receive(self._transport, sends, dict(zip(peers, terms, strict=True)))
            total = own if len(peers) == 1 else own.to(wide(own.dtype))  # rounds once
            for term in terms:
                total += term
            own.copy_(total)


class _Turn:
    """The owners for which this host's ranks stand, by local rank. The last ranks may have none."""

    def __init__(self, owners: Sequence[int], ranks: int) -> None:
        self._owners = owners
        self.is_block = list(owners) == list(range(owners[0], owners[0] + ranks))

    def block(self, buffer: Tensor, bounds: Bounds) -> Tensor:
        return buffer[bounds[self._owners[0]] : bounds[self._owners[-1] + 1]]

    def row(self, buffer: Tensor, bounds: Bounds, rank: int) -> Tensor:
        return buffer[bounds[self._owners[rank]] : bounds[self._owners[rank] + 1]]

    def rows(self, buffer: Tensor, bounds: Bounds) -> dict[int, Tensor]:
        """Return the rows that are not empty, by local rank."""
        spans = [(bounds[owner], bounds[owner + 1]) for owner in self._owners]
        return {rank: buffer[start:stop] for rank, (start, stop) in enumerate(spans) if start < stop}
