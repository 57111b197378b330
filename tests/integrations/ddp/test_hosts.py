"""Two hosts of two ranks: gradients are averaged inside a host, parameters are mixed across."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.local_steps.messages.message import HEADER_BYTES
from decent_opt.testing import RankPool, run_ranks, seeded
from decent_opt.topology import make_topology
from tests.helpers.training import flat
from tests.integrations.ddp.host_training import loss_of
from tests.reference.matrix import PeriodicSimulator
from tests.reference.rules import SGDM

STEPS, LR = 12, 0.1


def net() -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 4))


def train(rank: int, options: dict[str, Any]) -> tuple[Tensor, int, bool]:
    hosts = host_groups(2)
    network = net()
    model = DistributedDataParallel(network, process_group=hosts.intra_node)
    optimizer = decentralize(
        model,
        torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9),
        hosts=hosts,
        algorithm="pd",
        topology="complete",
        bucket_mb=2e-4,
        timeout=60,
        **options,
    )
    path = []
    for step in range(1, STEPS + 1):
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        optimizer.step()
        path.append(flat(network).clone())
    sent = optimizer.monitor.totals["gossip"].bytes_sent
    optimizer.consensus_()
    equal = optimizer.consensus_distance() == 0
    optimizer.close()
    return torch.stack(path), sent, equal


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"period": 3}, marks=pytest.mark.long),
        {"period": 3, "outer_momentum": 0.5},
        {"period": 2, "warmup_steps": 4},
        pytest.param({"period": 1}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_two_hosts_match_reference(ranks: RankPool, options: dict[str, Any]) -> None:
    results = ranks.run(train, 4, (options,))
    for host in (0, 2):  # inside a host parameters never differ, not by a bit
        assert torch.equal(results[host][0], results[host + 1][0])

    network = net()
    sizes = [p.numel() for p in network.parameters()]

    def gradient(host: int, x: Tensor, step: int) -> Tensor:
        with torch.no_grad():
            for parameter, value in zip(network.parameters(), x.split(sizes), strict=True):
                parameter.copy_(value.view_as(parameter))
        network.zero_grad()
        for rank in (2 * host, 2 * host + 1):
            (loss_of(network, rank, step) / 2).backward()
        return torch.cat([p.grad.reshape(-1) for p in network.parameters() if p.grad is not None])

    simulator = PeriodicSimulator(
        flat(net()), gradient, SGDM(LR, momentum=0.9), make_topology("complete", 2), **options
    )
    for step in range(STEPS):
        simulator.step()
        for host in (0, 1):
            error = (results[2 * host][0][step] - simulator.X[host]).norm() / simulator.X[host].norm()
            assert error <= 1e-6
    assert all(equal for _, _, equal in results)


def test_host_sends_each_parameter_once_per_neighbor(ranks: RankPool) -> None:
    results = ranks.run(train, 4, ({"period": 3},))
    model, rounds, headers = 4 * sum(p.numel() for p in net().parameters()), STEPS // 3, HEADER_BYTES
    for host in (0, 2):
        sent = results[host][1] + results[host + 1][1]
        assert rounds * model < sent <= rounds * (model + 20 * headers)


def signs(rank: int, kind: type[torch.optim.Optimizer], options: dict[str, Any], on_hosts: bool) -> tuple[Tensor, int]:
    """Parameters after each step, and bytes sent: on two hosts of two ranks, or of two workers with their batches."""
    network = net()
    own = {"momentum": 0.9} if kind is torch.optim.SGD else {}
    model, where = network, {}
    if on_hosts:
        where = {"hosts": host_groups(2)}
        model = DistributedDataParallel(network, process_group=where["hosts"].intra_node)
    optimizer = decentralize(model, kind(model.parameters(), lr=0.01, **own), timeout=60, **where, **options)
    path = []
    for step in range(STEPS):
        optimizer.zero_grad()
        for batch in [rank] if on_hosts else [2 * rank, 2 * rank + 1]:
            (loss_of(model, batch, step) / (1 if on_hosts else 2)).backward()
        optimizer.step()
        path.append(flat(network).clone())
    sent = optimizer.monitor.totals["gossip"].bytes_sent
    optimizer.close()
    return torch.stack(path), sent


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        pytest.param(torch.optim.AdamW, {"algorithm": "onebit"}, marks=pytest.mark.long),
        pytest.param(torch.optim.SGD, {"algorithm": "onebit"}, marks=pytest.mark.long),
        (torch.optim.SGD, {"algorithm": "cpd-paper", "compressor": "int8", "topology": "complete", "period": 2}),
    ],
    ids=["AdamW", "SGD", "int8"],
)
def test_hosts_send_signs_as_single_workers_do(ranks: RankPool, kind: Any, options: dict[str, Any]) -> None:
    found = ranks.run(signs, 4, (kind, options, True))
    single = run_ranks(signs, 2, "loopback", (kind, options, False), timeout=60)
    for host in (0, 1):
        first, second = found[2 * host : 2 * host + 2]
        assert torch.equal(first[0], second[0])
        assert torch.allclose(first[0], single[host][0], atol=1e-5)
        assert first[1] + second[1] == single[host][1]


def bad_uses(rank: int) -> list[str]:
    hosts = host_groups(2)
    texts = []
    for attempt in (
        lambda: host_groups(3),
        lambda: decentralize(net(), torch.optim.SGD(net().parameters(), lr=0.1), hosts=hosts),
        lambda: decentralize(
            DistributedDataParallel(net(), process_group=hosts.intra_node),
            torch.optim.SGD(net().parameters(), lr=0.1),
            hosts=hosts,
            algorithm="pd",
            overlap_steps=2,
        ),
    ):
        with pytest.raises(ConfigError) as error:
            attempt()
        texts.append(str(error.value))
    return texts


def test_invalid_arguments_raise(ranks: RankPool) -> None:
    divisor, model, overlap = ranks.run(bad_uses, 4)[3]
    assert divisor == "host_size must be a divisor of the 4 ranks, got 3"
    assert model.startswith("model must be DistributedDataParallel")
    assert overlap == "overlap_steps must be 0 with hosts, got 2"
