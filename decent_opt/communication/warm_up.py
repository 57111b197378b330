"""Make NCCL allocate its buffers before training, instead of at the memory peak of the first backward pass.

It connects lazily: a communicator at its first call, each peer at the first send, and each algorithm of a collective at
the first message that selects it. It cannot reclaim the blocks that torch has cached.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
import torch.distributed as dist

from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.transport import Transport, send_and_receive

_ROW_ELEMENTS = (4, 2**20)  # per rank, for the algorithms of small and of large messages


def connect_sends(transport: Transport, device: torch.device, peers: Iterable[int] | None = None) -> None:
    """Connect this rank to some peers, which must list it too, or to all. Collective."""
    if _is_nccl(transport, device):
        torch.get_device_module(device).empty_cache()
        value = torch.zeros(1, device=device)
        transport.average_([value])  # All ranks must take part in a communicator's first call.
        others = [peer for peer in (range(transport.size) if peers is None else peers) if peer != transport.rank]
        send_and_receive(transport, dict.fromkeys(others, value), {peer: torch.empty_like(value) for peer in others})


def connect_collectives(transport: DistributedTransport, device: torch.device) -> None:
    """Connect the all-gather and the reduce-scatter of NCCL's transport. Collective."""
    for numel in _ROW_ELEMENTS:
        rows = torch.zeros(transport.size, numel, device=device)
        transport.all_gather_coalesced_([(rows.view(-1), rows[transport.rank])])
        transport.reduce_scatter_coalesced_([(rows[transport.rank], rows.view(-1))])


def connect_reductions(group: dist.ProcessGroup, device: torch.device) -> None:
    """Connect the all-reduce and the reduce-scatter of a framework's own group. Collective."""
    reduce_scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
    for numel in _ROW_ELEMENTS:
        rows = torch.zeros(group.size(), -(-8 * numel // max(8, group.size())), device=device)  # at most a host's
        dist.all_reduce(rows, group=group)
        reduce_scatter(torch.empty_like(rows[0]), rows.view(-1), group=group)


def _is_nccl(transport: Transport, device: torch.device) -> bool:
    return isinstance(transport, DistributedTransport) and transport.size > 1 and transport.is_stream_ordered(device)
