"""Transports over a subgroup can be closed and created again."""

from __future__ import annotations

import torch
import torch.distributed as dist

from decent_opt.communication import DistributedTransport, host_groups
from decent_opt.testing import RankPool


def one_after_the_other(rank: int, times: int) -> list[float]:
    hosts, means = host_groups(2), []
    for _ in range(times):
        transport = DistributedTransport(hosts.inter_node, timeout=20)
        mean = torch.tensor([float(rank)])
        transport.average_([mean])
        peer, received = 1 - transport.rank, torch.zeros(8, dtype=torch.uint8)
        sent = torch.full_like(received, rank)
        transport.post({peer: sent}, {peer: received}, 0).wait()
        assert int(received[0]) == dist.get_process_group_ranks(hosts.inter_node)[peer]
        transport.close()
        means.append(mean.item())
    return means


def test_new_transport_works_after_close(ranks: RankPool) -> None:
    assert ranks.run(one_after_the_other, 4, (4,)) == [[1.0] * 4, [2.0] * 4, [1.0] * 4, [2.0] * 4]
