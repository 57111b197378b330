"""A DDP script that calls `decentralize` under the launcher's `cpd` makes each host one worker."""

import copy
import json
import os
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import AdamW
from torch.testing import assert_close

from decent_opt._patching import revert_patches
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.launcher.install import apply_patches
from tests.helpers.combinations import quick
from tests.launcher.wide_network import loss_of, network

pytestmark = pytest.mark.timeout(300)
CPD = {"algorithm": "cpd", "period": 8}


@contextmanager
def launched(**options):
    with mock.patch.dict(os.environ, GROUP_RANK=str(dist.get_rank() // 2), DECENT_OPT_CONFIG=json.dumps(options)):
        apply_patches()
        try:
            yield
        finally:
            revert_patches()


def weights(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def train(model, optimizer, steps):
    for step in steps:
        with model.no_sync():
            loss_of(model, 50 + step).backward()
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def pair(hosts=None, fused=False, **options):
    model = DistributedDataParallel(network(), process_group=hosts and hosts.intra_node, **options)
    return model, decentralize(model, AdamW(model.parameters(), 1e-3, fused=fused), hosts=hosts)


def against_explicit_hosts(rank):
    with launched(**CPD):
        reference, optimizer = pair(host_groups())
        train(reference, optimizer, range(12))
        optimizer.close()
        model, optimizer = pair()
        train(model, optimizer, range(12))
        assert torch.equal(weights(model), weights(reference))
        optimizer.consensus_()
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(model, optimizer, range(12, 20))
        expected = weights(model)
        optimizer.close()
    with launched():
        model, optimizer = pair()
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        train(model, optimizer, range(12, 20))
        assert torch.equal(weights(model), expected)
        optimizer.close()


def test_cpd_trains_and_resumes_like_ddp_within_hosts(ranks):
    ranks.run(against_explicit_hosts, 4)


def complex_weights(rank):
    with launched(**CPD):
        torch.manual_seed(0)  # The oldest torch cannot broadcast complex weights over gloo.
        model = DistributedDataParallel(nn.Linear(4, 4, dtype=torch.complex64), init_sync=False)
        optimizer = decentralize(model, AdamW(model.parameters()))
        for _ in range(6):
            model(torch.full((4,), rank + 1j)).abs().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        optimizer.consensus_()
        optimizer.close()
        return weights(model)


def test_complex_parameters_train(ranks):
    first, *others = ranks.run(complex_weights, 4)
    assert all(torch.equal(first, other) for other in others)


def regrouped(rank, before, after, workers):
    """Resume from each rank's own files, with another assignment of ranks to hosts."""
    saved = None
    for hosts in (before, after):
        with launched(**CPD):
            os.environ["GROUP_RANK"] = hosts[rank]
            model, optimizer = pair()
            if saved is not None:
                if before == "0101":  # A backward pass has run before the load.
                    loss_of(model, 0).backward()
                    model.zero_grad()
                model.load_state_dict(saved[0])
                optimizer.load_state_dict(saved[1])
            start = loss_of(model.module, 99).item()
            train(model, optimizer, range(6))
            size = optimizer.rounds.transport.size
            replica = weights(model)
            optimizer.consensus_()
            saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
            assert loss_of(model.module, 99) < start
            optimizer.close()
    assert size == workers
    assert {int(state["step"]) for state in optimizer.state.values()} == {12}
    return replica


REGROUPINGS = [("0000", "0011", 2), ("0101", "0011", 2), ("0123", "0011", 2), ("0011", "0123", 4), ("0011", "0000", 4)]
REGROUPINGS += [("0011", "0001", 2), ("0111", "0011", 2)]


@pytest.mark.parametrize(("before", "after", "workers"), quick(REGROUPINGS[:1], REGROUPINGS))
def test_regrouped_hosts_are_the_workers_of_a_resumed_run(ranks, before, after, workers):
    replicas = ranks.run(regrouped, 4, (before, after, workers))
    assert len({replica.sum().item() for replica in replicas}) == workers


def merged_second_moment(rank):
    """The gradients are noise of variance 1, so the mean of a host's two has 1/2."""
    noise = torch.Generator().manual_seed(rank)
    saved = None
    for hosts, steps in (("0123", 30), ("0011", 1)):
        with launched(**CPD):
            os.environ["GROUP_RANK"] = hosts[rank]
            model = DistributedDataParallel(nn.Linear(1, 4096, bias=False))
            optimizer = decentralize(model, AdamW(model.parameters(), 1e-3))
            if saved is not None:
                optimizer.load_state_dict(saved)
            for _ in range(steps):
                model(torch.ones(1)).backward(torch.randn(4096, generator=noise))
                optimizer.step()
                optimizer.zero_grad()
            saved = copy.deepcopy(optimizer.state_dict())
            optimizer.close()
    return float(saved["state"][0]["exp_avg_sq"].mean()) / (1 - 0.999**31)


def test_regrouped_ranks_get_the_second_moment_of_their_mean_gradient(ranks):
    assert ranks.run(merged_second_moment, 4) == pytest.approx([0.5] * 4, rel=0.1)


def irregular(rank, kind):
    with launched(**CPD):
        model, optimizer = pair(fused=kind == "fused")
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0, enabled=kind in ("overflow", "fused"))
        for step in range(8):
            is_odd = rank == 1 and step in (4, 7)
            optimizer.zero_grad()
            if kind == "closure":
                optimizer.step(lambda step=step: loss_of(model, step).backward())
                continue
            loss = loss_of(model.module[0] if is_odd and kind == "unused" else model, step)
            scaler.scale(loss * (torch.inf if is_odd and scaler.is_enabled() else 1)).backward()
            if is_odd and kind == "drift":
                model.module[0].weight.data.mul_(0.9)
            if is_odd and kind == "skip":
                optimizer.skip_step()
            else:
                scaler.step(optimizer)
                scaler.update()
        optimizer.consensus_()
        train(model, optimizer, range(3))
        optimizer.consensus_()
        assert optimizer.rounds.transport.size == (4 if kind == "drift" else 2)
        optimizer.close()
        return weights(model)


@pytest.mark.parametrize("kind", quick(["skip", "drift"], ["skip", "drift", "unused", "overflow", "fused", "closure"]))
def test_one_rank_of_a_host_may_break_the_rules_of_ddp(ranks, kind):
    results = ranks.run(irregular, 4, (kind,))
    assert_close(results, results[:1] * 4, rtol=0, atol=0)


def with_several_optimizers(rank):
    def start():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(8, 4), nn.Linear(4, 1))
        return model, decentralize(model, [AdamW(layer.parameters()) for layer in model])

    def run(steps):
        for step in steps:
            model(torch.tensor([rank, step])).square().sum().backward()
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
        return weights(model)

    with launched(**CPD):
        model, optimizers = start()
        run(range(4))
        saved = copy.deepcopy([one.state_dict() for one in (model, *optimizers)])
        expected = run(range(4, 8))
        optimizers[-1].close()
        model, optimizers = start()
        for one, state in zip((model, *optimizers), saved, strict=True):
            one.load_state_dict(state)
        assert torch.equal(run(range(4, 8)), expected) and optimizers[-1].rounds.transport.size == 4
        optimizers[-1].close()


def test_an_obstacle_leaves_one_worker_per_rank_also_after_a_resume(ranks):
    ranks.run(with_several_optimizers, 4)
