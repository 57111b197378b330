"""Transports over a subgroup can be closed and created again."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

from decent_opt.communication import DistributedTransport, host_groups
from decent_opt.errors import DecentError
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


def use_after_closing(rank: int) -> None:
    transport = DistributedTransport(timeout=20)
    transport.close()
    tensor = torch.zeros(2)
    for call in (
        lambda: transport.gather(rank),
        lambda: transport.average_([tensor]),
        lambda: transport.post({1 - rank: tensor}, {}, 0),
        lambda: transport.post({}, {1 - rank: tensor}, 0),
        lambda: transport.all_gather_coalesced_([(tensor, tensor[rank : rank + 1])]),
    ):
        with pytest.raises(DecentError, match=r"^This optimizer was closed"):
            call()


def test_a_closed_transport_does_not_report_a_lost_peer(ranks: RankPool) -> None:
    ranks.run(use_after_closing, 2)
