"""Messages from an accelerator are staged in host memory. The CPU emulates the accelerator."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt import DecentError, Decentralized, PeerLost
from decent_opt.communication import distributed
from decent_opt.local_steps.messages import send_recv
from decent_opt.local_steps.state.replica import Replica
from decent_opt.testing import RankPool, run_ranks, seeded

STEPS = 9


def train(rank: int, options: dict[str, Any], elsewhere: bool, members: list[int]) -> Tensor | None:
    """A few steps; with parameters `elsewhere`, or in host memory."""
    group = dist.new_group(members) if len(members) < dist.get_world_size() else None
    if rank not in members:
        return None
    with mock.patch.object(send_recv, "is_on_accelerator", return_value=elsewhere) as is_on_accelerator:
        with seeded(0):
            model = nn.Sequential(nn.Linear(20, 30), nn.Tanh(), nn.Linear(30, 1))
        data = torch.Generator().manual_seed(rank)
        base = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        optimizer = Decentralized(base, process_group=group, **options)
        for _ in range(STEPS):
            optimizer.zero_grad()
            model(torch.randn(8, 20, generator=data)).square().mean().backward()
            optimizer.step()
        optimizer.consensus_()
        optimizer.close()
    is_on_accelerator.assert_called()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "onebit"},
        {"algorithm": "pd", "period": 2},
        {"algorithm": "pd", "period": 2, "overlap_steps": 1, "message_dtype": "bfloat16"},
    ],
)
@pytest.mark.parametrize("members", [pytest.param([0, 1, 2], marks=pytest.mark.long), [0, 2]])
def test_message_paths_are_bit_identical(ranks: RankPool, options: dict[str, Any], members: list[int]) -> None:
    plain = ranks.run(train, 3, (options, False, members))
    through = ranks.run(train, 3, (options, True, members))
    for rank in members:
        assert torch.equal(plain[rank], through[rank])


def out_of_step(rank: int) -> str:
    x = nn.Parameter(torch.zeros(5))
    with mock.patch.object(send_recv, "is_on_accelerator", return_value=True) as is_on_accelerator:
        optimizer = Decentralized(torch.optim.SGD([x], lr=0.1), algorithm="pd", period=1, timeout=5)
        try:
            for step in range(6):
                x.grad = torch.ones(5)
                if step == 4:
                    for group in optimizer.param_groups:
                        group["decent_round"] += rank
                optimizer.step()
        except PeerLost as error:
            is_on_accelerator.assert_called()
            return str(error)
    return ""


def test_headers_are_validated(ranks: RankPool) -> None:
    assert all("the ranks are out of step" in said for said in ranks.run(out_of_step, 2))


def first_calls(rank: int) -> list[str]:
    """What a worker does in its group from the agreement on."""
    calls: list[str] = []
    transport = distributed.DistributedTransport

    def noted(name: str) -> Any:
        real = getattr(transport, name)
        return mock.patch.object(transport, name, lambda *args: (calls.append(name), real(*args))[1])

    x = nn.Parameter(torch.ones(5))
    with noted("post"), noted("average_"):
        options = {
            "algorithm": "pd",
            "sync_init": False,
            "message_path": "device",
            "period": 1,
            "topology": "one-peer-exponential",
        }
        optimizer = Decentralized(torch.optim.SGD([x], lr=0.1), **options)
        x.grad = torch.ones(5)
        optimizer.step()
        optimizer.close()
    return calls


def test_barrier_precedes_first_device_message(ranks: RankPool) -> None:
    """The first sends and receives of a group of NCCL hang where not all ranks take part in them."""
    assert all(calls[0] == "average_" and "post" in calls for calls in ranks.run(first_calls, 3))


def captured(rank: int) -> str:
    x = nn.Parameter(torch.zeros(5))
    optimizer = Decentralized(torch.optim.SGD([x], lr=0.1), algorithm="onebit")
    with (
        mock.patch.object(Replica, "device", torch.device("cuda", 0)),
        mock.patch.object(torch.cuda, "is_current_stream_capturing", return_value=True),
    ):
        try:
            optimizer.step()
        except DecentError as error:
            return str(error)
    return ""


def test_step_in_cuda_graph_is_rejected() -> None:
    assert all("capture the forward and backward pass" in said for said in run_ranks(captured, 2, "loopback"))
