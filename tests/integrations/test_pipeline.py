"""A pipeline of two stages, trained by two replicas: the ranks of a stage mix with each other alone."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt import ConfigError, Decentralized
from decent_opt.integrations.ddp import decentralize
from decent_opt.testing import RankPool, run_ranks, seeded
from tests.helpers.training import flat

STEPS = 6


def stages() -> list[nn.Module]:
    with seeded(0):
        return [nn.Sequential(nn.Linear(5, 7), nn.Tanh()), nn.Linear(7, 1)]


def batch(replica: int, step: int) -> Tensor:
    return torch.randn(4, 5, generator=torch.Generator().manual_seed(100 * replica + step))


def loss_of(output: Tensor, x: Tensor) -> Tensor:
    return (output - x.sum(1, keepdim=True)).square().mean()


def train_stage(rank: int) -> list[Tensor]:
    replica, stage = divmod(rank, 2)
    group, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    module, path = stages()[stage], []
    sgd = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9)
    optimizer = decentralize(
        module, sgd, process_group=group, algorithm="pd", period=2, topology="complete", timeout=60
    )
    for step in range(STEPS):
        x = batch(replica, step)
        if stage == 0:
            hidden = module(x)
            dist.send(hidden.detach(), rank + 1)
            gradient = torch.empty_like(hidden)
            dist.recv(gradient, rank + 1)
            hidden.backward(gradient)
        else:
            received = torch.empty(4, 7)
            dist.recv(received, rank - 1)
            received.requires_grad_()
            loss_of(module(received), x).backward()
            assert received.grad is not None
            dist.send(received.grad, rank - 1)
        optimizer.step()
        optimizer.zero_grad()
        path.append(flat(module))
    optimizer.close()
    return path


def train_whole(rank: int) -> list[list[Tensor]]:
    first, last = stages()
    sgd = torch.optim.SGD([*first.parameters(), *last.parameters()], lr=0.1, momentum=0.9)
    optimizer, path = Decentralized(sgd, algorithm="pd", period=2, topology="complete"), []
    for step in range(STEPS):
        x = batch(rank, step)
        optimizer.zero_grad()
        loss_of(last(first(x)), x).backward()
        optimizer.step()
        path.append([flat(first), flat(last)])
    return path


def test_stages_train_as_whole_replicas_do(ranks: RankPool) -> None:
    wanted = run_ranks(train_whole, 2, "loopback")
    for rank, path in enumerate(ranks.run(train_stage, 4)):
        replica, stage = divmod(rank, 2)
        for found, expected in zip(path, wanted[replica], strict=True):
            torch.testing.assert_close(found, expected[stage], rtol=0, atol=1e-6)
    assert not torch.equal(wanted[0][0][0], wanted[1][0][0])


def pass_through_equal_stages(rank: int, algorithm: str, by_keyword: bool) -> None:
    module = nn.Linear(4, 4)
    optimizer = decentralize(module, torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9), algorithm=algorithm)
    with torch.no_grad():
        module(torch.ones(4))
    if rank == 0:
        dist.send(module(torch.ones(4)).detach(), 1)
    else:
        received = torch.empty(4)
        dist.recv(received, 0)
        received.requires_grad_()
        with pytest.raises(ConfigError, match="process_group must be set for the stages of a pipeline"):
            module(input=received) if by_keyword else module(received)
    optimizer.close()


@pytest.mark.parametrize(("algorithm", "by_keyword"), [("allreduce", False), ("cpd", True), ("pd", False)])
def test_stages_that_look_like_replicas_are_rejected(ranks: RankPool, algorithm: str, by_keyword: bool) -> None:
    ranks.run(pass_through_equal_stages, 2, (algorithm, by_keyword))


def differentiate_inputs(rank: int) -> None:
    for group, needs_gradient in [(None, False), (None, True), (dist.group.WORLD, rank == 1)]:
        module = nn.Linear(4, 4)
        optimizer = decentralize(module, torch.optim.SGD(module.parameters(), lr=0.1), process_group=group)
        module(torch.ones(4, requires_grad=needs_gradient)).sum().backward()
        optimizer.step()
        optimizer.close()


def test_replicas_may_differentiate_their_inputs(ranks: RankPool) -> None:
    ranks.run(differentiate_inputs, 2)
