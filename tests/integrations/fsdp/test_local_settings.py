"""Local steps keep the meaning of FSDP2's divide factors, ignored parameters and CPU offloading."""

import pytest
import torch
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, fully_shard

from decent_opt import ConfigError, checkpoint
from decent_opt.integrations.fsdp import decentralize
from tests.integrations.fsdp.small_fsdp import Net, loss_of, rows, sharded, two_by_two

EVERY_STEP = {"algorithm": "pd", "period": 1, "timeout": 30}  # With SGD, two workers then take the steps of HSDP.


def train(rank, net, optimizer, steps, before_step=lambda step: None):
    for step in steps:
        before_step(step)
        loss_of(net, rows(rank, step)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return torch.cat(
        [(p.full_tensor() if hasattr(p, "full_tensor") else p).detach().flatten() for p in net.parameters()]
    )


def divided(rank, case, is_local):
    net, _ = sharded(hybrid=True)

    def divide(factor, modules=(net.first, net.second, net)):
        for module in modules:
            module.set_gradient_divide_factor(factor)
            module.set_force_sum_reduction_for_comms(True)

    if case != "after decentralize":
        divide(
            8.0 if case == "one layer" else 1.0, [net.second] if case == "one layer" else (net.first, net.second, net)
        )
    optimizer = torch.optim.SGD(net.parameters(), lr=0.02)
    if is_local and case == "second optimizer":
        decentralize(net, torch.optim.SGD(net.parameters(), lr=0.02), **EVERY_STEP).close()
    if is_local:
        optimizer = decentralize(net, optimizer, **EVERY_STEP, warmup_steps=2 * (case == "warm-up"))
    changes = case == "after decentralize"
    return train(rank, net, optimizer, range(3), lambda step: changes and divide(3.0 + step))


@pytest.mark.skipif(not hasattr(FSDPModule, "set_gradient_divide_factor"), reason="needs a newer torch")
@pytest.mark.parametrize("case", ["summed", "after decentralize", "one layer", "warm-up", "second optimizer"])
def test_a_divide_factor_counts_the_ranks_of_all_replicas(ranks, case):
    expected = ranks.run(divided, 4, (case, False))
    torch.testing.assert_close(ranks.run(divided, 4, (case, True)), expected, rtol=0, atol=1e-6)  # order of the sums


def with_frozen_layer(rank, folder, case, is_local):
    mesh = two_by_two()
    net = Net(0)
    frozen = set(net.first.requires_grad_(False).parameters())
    policy = {"offload_policy": CPUOffloadPolicy(pin_memory=False)} if case == "offloaded" else {}
    if case == "own dtype":
        net.register_parameter("codes", torch.nn.Parameter(torch.arange(6, dtype=torch.int8), requires_grad=False))
        frozen.add(net.codes)
    fully_shard(net.second, mesh=mesh, **policy)
    fully_shard(net, mesh=mesh, ignored_params=frozen, **policy)
    optimizer = torch.optim.SGD([p for p in net.parameters() if p.requires_grad or case == "in the optimizer"], lr=0.1)
    if is_local:
        optimizer = decentralize(net, optimizer, **EVERY_STEP)
    train(rank, net, optimizer, range(2))
    if is_local:
        checkpoint.save(folder, model=net, optimizer=optimizer)
        train(rank, net, optimizer, range(5, 6))
        checkpoint.load(folder, model=net, optimizer=optimizer)
    return train(rank, net, optimizer, range(2, 4))


@pytest.mark.parametrize("case", ["ignored", "in the optimizer", "own dtype", "offloaded"])
def test_frozen_parameters_need_no_shards(ranks, tmp_path, case):
    expected = ranks.run(with_frozen_layer, 4, (tmp_path, case, False))
    found = ranks.run(with_frozen_layer, 4, (tmp_path, case, True))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)  # order of the sums


def with_trained_layer(rank):
    net = Net(0)
    fully_shard(net, mesh=two_by_two(), ignored_params=set(net.first.parameters()))
    with pytest.raises(ConfigError, match='To train its ignored_params, use algorithm="allreduce"'):
        decentralize(net, torch.optim.SGD(net.parameters(), lr=0.1), **EVERY_STEP)


def test_ignored_parameters_that_train_are_refused(ranks):
    ranks.run(with_trained_layer, 4)
