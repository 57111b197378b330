"""`decentralize` without options: it averages gradients as DDP does, and a saved run keeps its own method."""

from __future__ import annotations

import copy
import gc
import logging
import math
import pickle
import weakref
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint as recompute

from decent_opt import ConfigError, DecentError, Decentralized, checkpoint
from decent_opt.integrations import fsdp
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.testing import run_ranks
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import batch, net, train
from tests.integrations.fsdp import small_fsdp
from tests.optim.small_model import assert_identical

optim = torch.optim


def plain(module):
    return module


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


class Layers(nn.Module):
    """Its first and last layers may be recomputed in passes of their own, and some ranks may skip the middle one."""

    def __init__(self, scenario):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.middle, self.last = (nn.Linear(8, 8) for _ in range(3))
        self.call = partial(recompute, use_reentrant=True) if scenario == "reentrant" else lambda layer, x: layer(x)

    def forward(self, x, skips):
        x = self.call(self.first, x.requires_grad_()).tanh()
        return self.call(self.last, x if skips else self.middle(x)).square().mean()


def clipped_run(rank, scenario, engine):
    """Return the gradients after each step's backward passes, and the final weights, of one script."""
    module = Layers(scenario)
    # DDP never reduces a parameter that was frozen when it was built, so the reference freezes it later.
    module.middle.requires_grad_(scenario != "unfrozen" or engine == "reference")
    model = module if engine == "module" else DDP(module, find_unused_parameters=scenario in ("unused", "unfrozen"))
    groups = [module.first, module.middle, module.last] if scenario == "several" else [module]
    optimizers = [optim.SGD(group.parameters(), 0.5, 0.9) for group in groups]
    if engine != "reference":
        optimizers = decentralize(model, optimizers, algorithm="allreduce", lossless=True)
    no_sync = optimizers[0].no_sync if engine == "module" else model.no_sync
    scaler = torch.amp.GradScaler("cpu", init_scale=1024, enabled=scenario == "scaled")
    torch.manual_seed(rank)
    seen = []
    for step in range(4):
        skips = (scenario == "unused" and step != rank) or (scenario == "unfrozen" and step < 2)
        if step == 2:
            module.middle.requires_grad_()
        for context in {"no_sync": [no_sync, no_sync], "accumulated": [nullcontext]}.get(scenario, []):
            with context():
                model(torch.randn(4, 8), skips).backward()
        factor = math.inf if (scenario, step, rank) == ("scaled", 1, 1) else 1
        scaler.scale(factor * model(torch.randn(4, 8), skips)).backward()
        scaler.unscale_(optimizers[0])
        seen.append(
            [None if p.grad is None else p.grad.isfinite().all() and p.grad.clone() for p in module.parameters()]
        )
        nn.utils.clip_grad_norm_(module.parameters(), 0.05)
        for optimizer in optimizers:
            scaler.step(optimizer)
            optimizer.zero_grad()
        scaler.update()
    if engine != "reference":
        if scenario != "unfrozen":
            assert len(optimizers[0].monitor.records) == (8 if scenario == "accumulated" else 4)
        optimizers[-1].close()
    return seen, flat(module), scaler.get_scale()


def against_plain_ddp(rank, engine):
    for scenario in ("simple", "no_sync", "accumulated", "unused", "unfrozen", "reentrant", "several", "scaled"):
        # The sums differ only in their order.
        expected = clipped_run(rank, scenario, "reference")
        actual = clipped_run(rank, scenario, engine)
        torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-7, msg=partial("{}: {}".format, scenario))


@pytest.mark.parametrize("engine", ["module", "ddp"])
def test_the_script_sees_and_clips_the_mean_gradient_as_under_plain_ddp(ranks, engine):
    ranks.run(against_plain_ddp, 2, (engine,))


def sparse_run(rank, wrap):
    torch.manual_seed(0)
    model = wrap(nn.Linear(256, 256, bias=False))
    optimizer = decentralize(model, optim.SGD(model.parameters(), 0.1, 0.9), algorithm="sparse", tau=0.5)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024, growth_interval=3)
    for step in range(12):
        inputs = torch.randn(4, 256, generator=torch.Generator().manual_seed(100 * step + rank))
        scaler.scale(model(inputs).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    result = flat(model), [sum(record.bytes_sent.values()) for record in optimizer.monitor.records]
    with optimizer.join():
        for _ in range(1 + 3 * rank):
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    optimizer.close()
    return result, flat(model)


def test_sparse_trains_a_plain_module_as_it_does_with_ddp(ranks):
    (expected, _), _ = ranks.run(sparse_run, 2, (DDP,))
    assert expected[1][-1] < 0.8 * expected[1][0]  # half of the 2 bits, and 0.5 bit for factors of rank 4
    results, after_join = zip(*ranks.run(sparse_run, 2, (plain,)), strict=True)
    torch.testing.assert_close(results[0], expected, rtol=0, atol=0)
    assert_identical(after_join)


def test_ranks_with_different_numbers_of_backward_passes(caplog):
    def work(rank, holds):
        weight = nn.Parameter(torch.zeros(2))
        optimizer = Decentralized(optim.SGD([weight], 1.0), algorithm="allreduce")
        with optimizer.no_sync() if holds else nullcontext():
            for _ in range(2 * rank):
                weight.sum().backward()
        if holds:
            assert optimizer.clip_grad_norm_([weight], 10.0) == pytest.approx(2 * 2**0.5)
        optimizer.step()
        assert weight.tolist() == [-2, -2]

    for holds in (True, False):
        run_ranks(work, 3, "loopback", (holds,))
        assert ("more backward passes than this one" in caplog.text) != holds


def test_gradients_that_the_script_assigns_are_averaged_in_the_step():
    def work(rank):
        weight = nn.Parameter(torch.zeros(2))
        optimizer = Decentralized(optim.SGD([weight], 1.0), algorithm="allreduce")
        for _ in range(2):
            (weight.grad,) = torch.autograd.grad(rank * weight.sum(), weight)
            optimizer.step()
        assert weight.tolist() == [-1, -1]

    run_ranks(work, 2, "loopback")


def test_a_scaler_must_not_check_local_gradients():
    def work(rank):
        model, optimizer = start(plain)
        scaler = torch.amp.GradScaler("cpu")
        with optimizer.no_sync():
            scaler.scale(model(batch(rank, 0)).square().mean()).backward()
        with pytest.raises(ConfigError, match="outside no_sync"):
            scaler.step(optimizer)

    run_ranks(work, 2, "loopback")


def test_a_closed_optimizer_leaves_the_model_alone():
    def work(rank):
        model, optimizer = start(plain)
        optimizer.close()
        if rank == 0:
            model(batch(rank, 0)).sum().backward()
        with pytest.raises(DecentError, match="it was closed"):
            optimizer.step()

    run_ranks(work, 2, "loopback")


def test_averaging_lasts_exactly_as_long_as_a_plain_module():
    def work(rank):
        model, optimizer = start(plain)
        del optimizer
        gc.collect()
        model(batch(rank, 0)).sum().backward()
        return weakref.ref(model.last.weight), model.last.weight.grad

    weights, gradients = zip(*run_ranks(work, 2, "loopback"), strict=True)
    assert_identical(gradients)
    gc.collect()
    assert [weight() for weight in weights] == [None, None]


def test_consensus_of_a_plain_module_whose_replicas_the_script_has_separated():
    def work(rank):
        model, optimizer = start(plain)
        nn.init.constant_(model.last.bias, rank)
        assert optimizer.consensus_distance() == pytest.approx(0.5**0.5)
        with optimizer.averaged():
            assert model.last.bias.tolist() == [0.5, 0.5]
        assert model.last.bias.tolist() == [rank, rank]
        optimizer.consensus_()
        assert optimizer.consensus_distance() == 0

    run_ranks(work, 2, "loopback")


def resumed(rank, folder, wrap):
    saved_model, saved = start(wrap, algorithm="onebit")
    train(saved_model, saved, rank, range(3))
    checkpoint.save(folder, model=saved_model, optimizer=saved)
    state = copy.deepcopy((saved_model.state_dict(), saved.state_dict()))
    train(saved_model, saved, rank, range(3, 6))
    for from_folder in (True, False):
        model, optimizer = start(wrap)
        if from_folder:
            checkpoint.load(folder, model=model, optimizer=optimizer)
        else:
            model.load_state_dict(state[0])
            optimizer.load_state_dict(state[1])
        train(model, optimizer, rank, range(3, 6))
        assert torch.equal(flat(model), flat(saved_model))
        optimizer.close()
    saved.close()

    saved_model, several = start_two(algorithm="cpd-paper", period=2)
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


@pytest.mark.parametrize("wrap", [DDP, plain])
def test_a_saved_run_keeps_its_method(ranks, tmp_path, wrap):
    ranks.run(resumed, 2, (tmp_path / "saved", wrap))


def test_an_optimizer_with_local_steps_resumes_a_saved_all_reduce(ranks, tmp_path):
    ranks.run(resumed_all_reduce, 2, (tmp_path / "saved",))


def resumed_all_reduce(rank, folder):
    saved_model, saved = start(plain, algorithm="blocks")
    train(saved_model, saved, rank, range(3))
    checkpoint.save(folder, model=saved_model, optimizer=saved)
    train(saved_model, saved, rank, range(3, 6))
    model = net()
    optimizer = Decentralized(optim.RMSprop(model.parameters(), 0.01), model=model)
    checkpoint.load(folder, model=model, optimizer=optimizer)
    train(model, optimizer, rank, range(3, 6))
    assert torch.equal(flat(model), flat(saved_model))
    saved.close()
    optimizer.close()


def test_a_pickled_run_keeps_the_all_reduce():
    def work(rank):
        model, optimizer = start(plain)
        train(model, optimizer, rank, range(2))
        simulator, copied = pickle.loads(pickle.dumps((model, optimizer)))
        train(model, optimizer, rank, range(2, 4))
        train(simulator, copied, rank, range(2, 4))
        assert torch.equal(flat(model), flat(simulator))
        simulator, copied = pickle.loads(pickle.dumps((model, optimizer)))
        simulator(batch(rank, 4)).sum().backward()  # It connects here.
        return torch.cat([p.grad.flatten() for p in simulator.parameters()])

    assert_identical(run_ranks(work, 2, backend="loopback"))


@pytest.mark.parametrize("wraps_both", [False, True])
def test_another_optimizer_of_a_plain_module_gets_mean_gradients_too(wraps_both):
    def work(rank):
        model = net()
        wrapped = decentralize(model, optim.RMSprop(model.first.parameters()))
        other = optim.SGD(model.last.parameters())
        train_all(model, [wrapped, decentralize(model, other) if wraps_both else other], rank, range(3))
        return flat(model)

    assert_identical(run_ranks(work, 2, backend="loopback"))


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
        model, optimizer = start(plain)
        torch.nn.init.constant_(model.last.bias, rank)
        train(model, optimizer, rank, range(100))
        return flat(model)

    with caplog.at_level(logging.WARNING):
        assert_identical(run_ranks(work, 2, backend="loopback"))
    assert caplog.text.count("The replicas differ at step 100") == 1


def test_parameters_of_another_optimizer_with_local_steps_may_differ(caplog):
    def work(rank):
        model = net()
        parameters = list(model.parameters())
        first = decentralize(model, optim.RMSprop(parameters[:2]))
        train_all(
            model, [first, decentralize(model, optim.AdamW(parameters[2:]), algorithm="onebit")], rank, range(100)
        )
        return model.last.weight.detach()

    with caplog.at_level(logging.WARNING):
        assert not torch.equal(*run_ranks(work, 2, backend="loopback"))
    assert "The replicas differ" not in caplog.text


def test_a_period_in_a_parameter_group_names_the_missing_algorithm():
    model, optimizer = start(plain)
    optimizer.param_groups[0]["period"] = 4
    message = r'param_groups\[0\]\["period"\] must be unset .* got 4. Pass algorithm='
    with pytest.raises(ConfigError, match=message):
        optimizer.step()
    own = decentralize(model, optim.RMSprop([{"params": model.parameters(), "period": 4}]))
    own.step()  # A key that the group comes with is the script's.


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
    optimizer.close()
    return flat(model)


def test_hosts_stay_identical(ranks):
    assert_identical(ranks.run(on_hosts, 4))


def train_shards(model, optimizer, rank, steps):
    norms = []
    for step in steps:
        small_fsdp.loss_of(model, small_fsdp.rows(rank, step)).backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), 0.1).full_tensor().item())
        optimizer.step()
        optimizer.zero_grad()
    return norms


def start_shards(kind, hybrid, **options):
    model, mesh = small_fsdp.sharded(hybrid=hybrid)
    return model, fsdp.decentralize(model, kind(model.parameters(), lr=0.01), mesh=mesh, **options)


def on_shards(rank, folder, hybrid):
    reference, _ = small_fsdp.sharded(hybrid=True)
    expected = train_shards(reference, optim.SGD(reference.parameters(), lr=0.01), rank, range(3))
    model, optimizer = start_shards(optim.SGD, hybrid)
    # Quantization changes the norm of the mean gradient by far less than the other replica's data would.
    assert train_shards(model, optimizer, rank, range(3)) == pytest.approx(expected, rel=1e-2)
    with pytest.raises(ConfigError, match="set_requires_all_reduce"), optimizer.no_sync():
        pass
    optimizer.close()
    result = small_fsdp.whole(model)

    for algorithm in ("allreduce", "cpd", "onebit"):
        fixed = {"period": 8} if algorithm == "cpd" else {}
        saved_model, saved = start_shards(optim.AdamW, hybrid, algorithm=algorithm, **fixed)
        train_shards(saved_model, saved, rank, range(2))
        weights, state = copy.deepcopy((saved_model.state_dict(), saved.state_dict()))  # averages the replicas
        checkpoint.save(folder / algorithm, model=saved_model, optimizer=saved)
        for entries in state["state"].values():  # as version 0.6.0 stored those of its default all-reduce
            entries.update({name: value.to_local() for name, value in entries.items() if isinstance(value, DTensor)})
        train_shards(saved_model, saved, rank, range(2, 4))
        for from_folder in (True, False):
            model, optimizer = start_shards(optim.AdamW, hybrid)
            if from_folder:
                checkpoint.load(folder / algorithm, model=model, optimizer=optimizer)
            else:
                model.load_state_dict(weights)
                optimizer.load_state_dict(state)
            train_shards(model, optimizer, rank, range(2, 4))
            assert torch.equal(small_fsdp.whole(model), small_fsdp.whole(saved_model))
            optimizer.close()
        saved.close()
    return result


@pytest.mark.parametrize("hybrid", [True, False])
def test_fsdp_clips_the_mean_gradient_and_resumes_with_the_saved_method(ranks, tmp_path, hybrid):
    assert_identical(ranks.run(on_shards, 4, (tmp_path, hybrid)))
