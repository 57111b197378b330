"""A broadcast pays the latency per bucket, not per tensor."""

from __future__ import annotations

from unittest import mock

import torch

from decent_opt.communication import connect
from decent_opt.replica.collectives import broadcast_
from decent_opt.testing import run_ranks


def tensors_of(rank: int) -> list[torch.Tensor]:
    counters = [torch.tensor(100 * rank + layer) for layer in range(50)]
    mask = torch.arange(15).view(3, 5).T % (rank + 2) == 0
    large = [torch.full((1000,), rank + index, dtype=torch.uint8) for index in range(2)]
    return [*counters, mask, torch.arange(6, dtype=torch.int16).add(rank)[::2], torch.zeros(0).long(), *large]


def test_integer_tensors_share_a_broadcast() -> None:
    def run(rank: int) -> list[int]:
        transport = mock.Mock(wraps=connect(), rank=rank, size=2)
        tensors = tensors_of(rank)
        broadcast_(transport, tensors, 1000, source=1)
        assert all(map(torch.equal, tensors, tensors_of(1)))
        return [call.args[0][0].nbytes for call in transport.broadcast_.call_args_list]

    assert run_ranks(run, 2, "loopback") == [[400, 15, 6, 1000, 1000]] * 2
