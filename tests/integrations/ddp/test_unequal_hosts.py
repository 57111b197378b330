"""Hosts with different numbers of ranks are one worker each, and count as often as they have ranks."""

import os
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from decent_opt import checkpoint
from decent_opt.checkpoint.export import export
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.topology import make_topology
from decent_opt.topology.base import WeightedTopology
from tests.helpers.combinations import quick
from tests.helpers.training import flat
from tests.integrations.ddp.host_training import loss_of
from tests.reference.compressed import CompressedSimulator
from tests.reference.matrix import PeriodicSimulator
from tests.reference.rules import SGDM

pytestmark = pytest.mark.timeout(200)
STEPS, LR = 12, 0.1


def net(width=16):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 4))


def start(names, network, lr=LR, has_groups=False, **options):
    with mock.patch.dict(os.environ, GROUP_RANK=names[dist.get_rank()]):
        hosts = host_groups() if has_groups else None
        model = DistributedDataParallel(network, process_group=hosts and hosts.intra_node)
        base = torch.optim.SGD(model.parameters(), lr, momentum=0.9)
        return model, decentralize(model, base, hosts=hosts, timeout=60, **options)


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, dist.get_rank(), step).backward()
        optimizer.step()


def mean_of_ranks(values):
    values = values.clone()
    dist.all_reduce(values)
    return values / dist.get_world_size()


@pytest.mark.parametrize("name", ["complete", "ring", "star", "exponential", "one-peer-exponential"])
def test_rounds_preserve_the_weighted_mean_and_converge_to_it(name):
    weights = np.array([8, 1, 3, 1, 2])
    topology = WeightedTopology(make_topology(name, 5), weights)
    x = first = np.arange(5.0) ** 2
    for round in range(1 if name == "complete" else 2000):
        assert (topology.matrix(round) >= 0).all()
        x = topology.matrix(round) @ x
    assert x == pytest.approx([np.average(first, weights=weights)] * 5)


def final_weights(rank, names, options):
    model, optimizer = start(names, net(), topology="complete", bucket_mb=2e-4, period=2, **options)
    train(model, optimizer, range(1, STEPS + 1))
    weights = flat(model)
    optimizer.close()
    return weights


PD = {"algorithm": "pd", "host_size": "auto"}
CPD = {"algorithm": "cpd-paper", "compressor": "identity", "gamma": 0.5, "has_groups": True}
LAYOUTS = [("aab", PD), ("baa", CPD), ("abcaba", PD), ("aaabbc", CPD), ("aaabb", PD), ("aaabb", CPD)]


@pytest.mark.parametrize(("names", "options"), quick(LAYOUTS[:2], LAYOUTS), ids=str)
def test_unequal_hosts_match_reference(ranks, names, options):
    results = ranks.run(final_weights, len(names), (names, options))
    hosts = [[rank for rank, name in enumerate(names) if name == host] for host in dict.fromkeys(names)]
    network = net()

    def gradient(host, x, step):
        nn.utils.vector_to_parameters(x.clone(), network.parameters())
        loss = sum(loss_of(network, rank, step) for rank in hosts[host]) / len(hosts[host])
        return nn.utils.parameters_to_vector(torch.autograd.grad(loss, list(network.parameters())))

    shares = np.array([[len(host) / len(names) for host in hosts]] * len(hosts))
    arguments = flat(net()), gradient, SGDM(LR, momentum=0.9), mock.Mock(size=len(hosts), matrix=lambda _: shares)
    if options is CPD:
        simulator = CompressedSimulator(*arguments, lambda _, x, __: x, gamma=0.5, period=2)
    else:
        simulator = PeriodicSimulator(*arguments, period=2)
    for _ in range(STEPS):
        simulator.step()
    for host, expected in zip(hosts, simulator.X, strict=True):
        assert all(torch.equal(results[rank], results[host[0]]) for rank in host)
        assert_close(results[host[0]], expected)


def fitted_constant(rank, names):
    """Each rank pulls a weight toward its own number, so plain DDP ends at their mean."""
    network = nn.Linear(1, 1, bias=False)
    model, optimizer = start(names, network, lr=0.01, algorithm="cpd")
    for _ in range(200):
        optimizer.zero_grad()
        (model(torch.ones(1)) - rank).square().sum().backward()
        optimizer.step()
    optimizer.consensus_()
    workers = optimizer.rounds.transport.size
    optimizer.close()
    return network.weight.item(), workers


def test_cpd_converges_to_the_optimum_of_plain_ddp(ranks):
    """Hosts of equal weight would end at 1.25. The start has decayed by 0.9^100."""
    assert ranks.run(fitted_constant, 3, ("aab",)) == [(pytest.approx(1.0, abs=1e-3), 2)] * 3


def ratio_of_noise(rank, names):
    model, optimizer = start(names, nn.Linear(1, 2**20, bias=False), lr=1e-6, algorithm="cpd", period=8)
    noise = torch.Generator().manual_seed(rank)
    for _ in range(16):
        optimizer.zero_grad()
        model(torch.ones(1)).backward(torch.randn(2**20, generator=noise))
        optimizer.step()
    optimizer.close()
    return optimizer.rounds.algorithm.step_scale.measured.ratio


@pytest.mark.long
def test_scaled_steps_count_the_effective_number_of_workers(ranks):
    """Shares of 3/4 and 1/4 leave 10/16 of the variance. Equal ones would give r = 1.41, and sampling adds 1 %."""
    assert ranks.run(ratio_of_noise, 4, ("aaab",)) == pytest.approx([1.6**0.5] * 4, rel=0.03)


def bytes_of_exact_average(rank):
    model, optimizer = start("aabb", nn.Sequential(net(), nn.Linear(4, 4)).bfloat16(), algorithm="cpd", period=4)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.full((6,), rank, dtype=torch.bfloat16)).square().mean().backward()
        optimizer.step()
    across = optimizer.rounds.transport
    mean = mean_of_ranks(flat(model).float())
    with mock.patch.object(across, "average_", wraps=across.average_) as average:
        optimizer.consensus_()
    optimizer.close()
    assert_close(flat(model), mean.bfloat16(), rtol=0.02, atol=2e-3)  # The replicas' remainders are not in `mean`.
    return sum(call.args[0][0].numel() for call in average.mock_calls[1:]), flat(model)


def test_an_exact_average_sends_each_weight_once_per_host(ranks):
    sent, weights = zip(*ranks.run(bytes_of_exact_average, 4), strict=True)
    assert sent[0] + sent[1] == len(weights[0])
    assert all(torch.equal(one, weights[0]) for one in weights)


def averages_and_checkpoints(rank, names, folder):
    model, optimizer = start(names, net(2048), lr=0.001, algorithm="cpd", period=4)
    train(model, optimizer, range(STEPS))
    own = flat(model)
    mean = mean_of_ranks(own)
    with optimizer.averaged():
        assert_close(flat(model), mean, rtol=0, atol=1e-7)
    with optimizer.rounds.compressed(optimizer.averaged):
        error = flat(model) - mean
    # A plain mean of 2 + 1 ranks would be off by half of the larger host's distance, and in its direction.
    assert abs(error @ (own - mean)) < 0.1 * (own - mean).square().sum()
    checkpoint.save(folder / "run", model=model, optimizer=optimizer)
    train(model, optimizer, range(STEPS, STEPS + 4))
    expected = flat(model)
    optimizer.close()

    for layout, options in ((names, {}), ("a" * len(names), {"host_size": 1})):
        model, optimizer = start(layout, net(2048), lr=0.001, algorithm="cpd", period=4, **options)
        checkpoint.load(folder / "run", model=model, optimizer=optimizer)
        if layout == names:
            train(model, optimizer, range(STEPS, STEPS + 4))
            assert torch.equal(flat(model), expected)
        else:
            assert_close(flat(model), mean, rtol=0, atol=1e-7)
        optimizer.close()
    return mean


@pytest.mark.parametrize("names", quick(["aab"], ["aab", "baa", "aaabb"]))
def test_averages_and_checkpoints_have_the_weighted_mean(ranks, tmp_path, names):
    mean = ranks.run(averages_and_checkpoints, len(names), (names, tmp_path))[0]
    exported = net(2048)
    exported.load_state_dict(load_file(export(tmp_path / "run", tmp_path / "model")))
    assert_close(flat(exported), mean, rtol=0, atol=1e-7)
