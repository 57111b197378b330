"""Which method `decentralize` chooses without options, and that older scripts and checkpoints work with it."""

from __future__ import annotations

import copy
import logging
import pickle
from unittest import mock

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel as DDP

from decent_opt import ConfigError, DecentConfig, checkpoint
from decent_opt.integrations import fsdp
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.optim.default_method import reason_for_allreduce
from decent_opt.testing import run_ranks
from tests.helpers.torch_features import needs_muon
from tests.integrations.ddp.small_ddp import batch, flat, net, train
from tests.integrations.fsdp import small_fsdp
from tests.optim.small_model import assert_identical

optim = torch.optim


def matrix():
    return [torch.nn.Parameter(torch.ones(2, 2))]


def lion_like():
    optimizer = optim.SGD(matrix())
    return optim.Optimizer(optimizer.param_groups[0]["params"], {"lr": 0.1, "betas": (0.9, 0.99)})


def muon_and_adam_groups():
    return optim.Optimizer([{"params": matrix()}, {"params": matrix(), "betas": (0.9, 0.95), "eps": 1e-8}], {"lr": 1})


@pytest.mark.parametrize(
    ("make", "workers", "allreduce"),
    [
        (lambda: [optim.AdamW(matrix())], 64, False),
        (lambda: [optim.Adam(matrix()), optim.RAdam(matrix())], 4, False),
        (lambda: [optim.SGD(matrix(), momentum=0.9)], 8, False),
        (lambda: [optim.SGD(matrix(), momentum=0.9)], 9, True),
        (lambda: [optim.SGD(matrix())], 2, True),
        pytest.param(lambda: [optim.Muon(matrix()), optim.AdamW(matrix())], 2, True, marks=needs_muon),
        (lambda: [optim.SGD(matrix(), momentum=0.9), optim.AdamW(matrix())], 2, True),
        (lambda: [optim.Adafactor(matrix())], 2, True),
        (lambda: [optim.RMSprop(matrix(), momentum=0.9)], 2, True),
        (lambda: [lion_like()], 2, True),
        (lambda: [muon_and_adam_groups()], 2, True),
    ],
)
def test_the_default_follows_the_optimizer(make, workers, allreduce):
    assert (reason_for_allreduce(make(), DecentConfig(), workers) is not None) == allreduce


@pytest.mark.parametrize(
    ("options", "allreduce"),
    [
        ({"timeout": 5.0, "bucket_mb": 1.0, "on_peer_loss": "raise"}, True),
        ({"period": "auto"}, False),
        ({"on_peer_loss": "continue"}, False),
        ({"algorithm": "onebit"}, False),
        ({"period": 8}, False),
        ({"warmup_steps": 3}, False),
        ({"sync_init": False}, False),
        ({"shard_state": True}, False),
    ],
)
def test_options_that_need_rounds_keep_them(options, allreduce):
    assert (reason_for_allreduce([optim.RMSprop(matrix())], DecentConfig(**options), 4) is not None) == allreduce


def start(wrap=DDP, **options):
    model = wrap(net())
    return model, decentralize(model, optim.RMSprop(model.parameters(), 0.01), **options)


def start_two(**options):
    model = DDP(net())
    parameters = list(model.parameters())
    bases = [optim.Adagrad(parameters[:2], 0.01), optim.AdamW(parameters[2:], 0.01)]
    return model, decentralize(model, bases, **options)


def train_all(model, optimizers, rank, steps):
    for step in steps:
        model(batch(rank, step)).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def default_and_named(rank):
    results = []
    for options in ({}, {"algorithm": "allreduce"}):
        model, optimizer = start(**options)
        train(model, optimizer, rank, range(3))
        assert optimizer.rounds.config.algorithm == "allreduce"
        assert (optimizer.decent_step, optimizer.decent_round) == (3, 3)
        results.append(flat(model))
        optimizer.close()
    assert torch.equal(*results)
    return results[0]


def test_the_default_equals_the_named_all_reduce(ranks):
    assert_identical(ranks.run(default_and_named, 3))


def older_script(rank):
    """Do what a script may do after `decentralize`, but not under DDP's own all-reduce."""
    model, optimizer = start()
    model.module.skip = rank == 1  # unused parameters, without find_unused_parameters
    before = flat(model)
    for clips_first in (False, True):
        if rank == 0 or clips_first:
            model(batch(rank, 0)).square().mean().backward()
            optimizer.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step() if rank == 0 else optimizer.skip_step()
        optimizer.zero_grad()
    assert torch.equal(flat(model), before)
    with optimizer.join():
        train(model, optimizer, rank, range(1 + 2 * rank))
    assert not torch.equal(flat(model), before)
    assert optimizer.consensus_distance() == 0

    with torch.no_grad():
        model.module.last.bias.fill_(rank)
    assert optimizer.consensus_distance() == pytest.approx(0.5**0.5)
    with optimizer.averaged():
        assert model.module.last.bias.tolist() == [0.5, 0.5]
    assert model.module.last.bias.tolist() == [rank, rank]
    optimizer.consensus_()

    optimizer.param_groups[0]["period"] = 2
    train(model, optimizer, rank, range(4))
    assert (optimizer.rounds.config.algorithm, optimizer.decent_round) == ("cpd", 2)
    optimizer.consensus_()
    optimizer.close()
    return flat(model)


def test_scripts_for_the_earlier_default_keep_working(ranks):
    assert_identical(ranks.run(older_script, 2))


def resumed(rank, folder):
    saved_model, saved = start(choose_method=False)  # the default of earlier releases
    train(saved_model, saved, rank, range(3))
    checkpoint.save(folder, model=saved_model, optimizer=saved)
    state = copy.deepcopy((saved_model.state_dict(), saved.state_dict()))
    train(saved_model, saved, rank, range(3, 6))
    for from_folder in (True, False):
        model, optimizer = start()
        if from_folder:
            checkpoint.load(folder, model=model, optimizer=optimizer)
        else:
            model.load_state_dict(state[0])
            optimizer.load_state_dict(state[1])
        train(model, optimizer, rank, range(3, 6))
        assert torch.equal(flat(model), flat(saved_model))
        optimizer.close()
    saved.close()

    saved_model, several = start_two(choose_method=False)
    train_all(saved_model, several, rank, range(3))
    states = copy.deepcopy([one.state_dict() for one in (saved_model, *several)])
    train_all(saved_model, several, rank, range(3, 6))
    model, optimizers = start_two()
    for one, own in zip((model, *optimizers), states, strict=True):
        one.load_state_dict(own)
    train_all(model, optimizers, rank, range(3, 6))
    assert torch.equal(flat(model), flat(saved_model))
    several[-1].close()
    optimizers[-1].close()


def test_a_saved_run_keeps_its_method(ranks, tmp_path):
    ranks.run(resumed, 2, (tmp_path / "saved",))


def test_a_pickled_run_keeps_the_all_reduce():
    def work(rank):
        model, optimizer = start(wrap=lambda module: module)
        train(model, optimizer, rank, range(2))
        simulator, copied = pickle.loads(pickle.dumps((model, optimizer)))
        train(model, optimizer, rank, range(2, 4))
        train(simulator, copied, rank, range(2, 4))
        assert copied.defaulted_to_allreduce
        assert torch.equal(flat(model), flat(simulator))

    run_ranks(work, 2, backend="loopback")


def test_an_optimizer_that_is_not_wrapped_is_reported(caplog):
    def work(rank):
        model = net()
        wrapped = decentralize(model, optim.RMSprop(model.first.parameters()))
        train_all(model, [wrapped, optim.SGD(model.last.parameters())], rank, range(3))

    with caplog.at_level(logging.WARNING):
        run_ranks(work, 2, backend="loopback")
    assert caplog.text.count("The workers differ in ['last.weight', 'last.bias']") == 1


def test_several_optimizers_share_records_but_not_checkpoints(tmp_path):
    def work(rank):
        model = net()
        parameters = list(model.parameters())
        optimizers = decentralize(model, [optim.Adagrad(parameters[:2]), optim.AdamW(parameters[2:])])
        train_all(model, optimizers, rank, range(3))
        assert [record.step for record in optimizers[0].monitor.records] == [1, 2, 3]
        for call in (checkpoint.save, checkpoint.load):
            with pytest.raises(ConfigError, match="optimizer must be one optimizer, got a list of 2"):
                call(tmp_path, model=model, optimizer=optimizers)

    run_ranks(work, 2, backend="loopback")


def test_replicas_that_the_script_separates_are_reunited(caplog):
    def work(rank):
        model, optimizer = start(wrap=lambda module: module)
        torch.nn.init.constant_(model.last.bias, rank)
        train(model, optimizer, rank, range(100))
        if rank == 0:  # a query is not collective
            assert optimizer.clip_grad_norm_(model.parameters(), float("inf")) > 0
        return flat(model)

    with caplog.at_level(logging.WARNING):
        assert_identical(run_ranks(work, 2, backend="loopback"))
    assert caplog.text.count("The replicas differ at step 100") == 1


def test_parameters_of_another_optimizer_with_local_steps_may_differ(caplog):
    def work(rank):
        model = net()
        parameters = list(model.parameters())
        bases = [optim.RMSprop(parameters[:2]), optim.AdamW(parameters[2:])]
        train_all(model, [decentralize(model, base) for base in bases], rank, range(100))
        return model.last.weight.detach()

    with caplog.at_level(logging.WARNING):
        assert not torch.equal(*run_ranks(work, 2, backend="loopback"))
    assert "The replicas differ" not in caplog.text


def test_a_period_in_a_parameter_group_keeps_rounds():
    assert reason_for_allreduce([optim.RMSprop([{"params": matrix(), "period": 4}])], DecentConfig(), 4) is None


def saving_one_replica(rank):
    model, optimizers = start_two(algorithm="onebit")
    with mock.patch("decent_opt.checkpoint.mixture.logger") as logger:
        train_all(model, optimizers, rank, range(2))
        with optimizers[0].averaged():
            model.state_dict()
        optimizers[0].consensus_()
        model.state_dict()
        assert logger.warning.call_count == 0
        train_all(model, optimizers, rank, range(2))
        model.state_dict()
        assert logger.warning.call_count == 1
    optimizers[-1].close()


def test_saving_one_replica_warns_with_several_optimizers(ranks):
    ranks.run(saving_one_replica, 2)


def on_hosts(rank):
    hosts = host_groups(2)
    model, optimizer = start(wrap=lambda module: DDP(module, process_group=hosts.intra_node), hosts=hosts)
    train(model, optimizer, rank, range(3))
    assert optimizer.defaulted_to_allreduce
    optimizer.consensus_()
    optimizer.close()
    return flat(model)


def test_hosts_stay_identical(ranks):
    assert_identical(ranks.run(on_hosts, 4))


def train_shards(model, optimizer, rank, steps):
    norms = []
    for step in steps:
        small_fsdp.loss_of(model, small_fsdp.rows(rank, step)).backward()
        norms.append(optimizer.clip_grad_norm_(model.parameters(), 0.1).full_tensor().item())
        optimizer.step()
        optimizer.zero_grad()
    return norms


def start_shards(kind, **options):
    model, mesh = small_fsdp.sharded(hybrid=True)
    return model, fsdp.decentralize(model, kind(model.parameters(), lr=0.01), mesh=mesh, **options)


def on_shards(rank, folder):
    results = []
    for options in ({}, {"algorithm": "allreduce"}):
        model, optimizer = start_shards(optim.SGD, **options)
        norms = train_shards(model, optimizer, rank, range(3))
        assert optimizer.consensus_distance() == 0
        results.append((norms, small_fsdp.whole(model)))
        optimizer.close()
    torch.testing.assert_close(results[0], results[1], rtol=1e-2, atol=1e-4)  # padded shards are quantized differently

    for choose_method in (True, False):
        saved_model, saved = start_shards(optim.RMSprop, choose_method=choose_method)
        train_shards(saved_model, saved, rank, range(2))
        checkpoint.save(folder / str(choose_method), model=saved_model, optimizer=saved)
        train_shards(saved_model, saved, rank, range(2, 4))
        model, optimizer = start_shards(optim.RMSprop)
        checkpoint.load(folder / str(choose_method), model=model, optimizer=optimizer)
        train_shards(model, optimizer, rank, range(2, 4))
        assert optimizer.defaulted_to_allreduce == choose_method
        assert torch.equal(small_fsdp.whole(model), small_fsdp.whole(saved_model))
        saved.close()
        optimizer.close()

    _, optimizer = start_shards(optim.Adafactor)  # it cannot step shards
    assert optimizer.rounds.config.algorithm == "allreduce"
    optimizer.close()
    return results[0][1]


def test_fsdp_defaults_and_resumes_identically(ranks, tmp_path):
    assert_identical(ranks.run(on_shards, 4, (tmp_path,)))
