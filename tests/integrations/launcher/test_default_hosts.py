"""An unmodified DDP script with `cpd` or `onebit` starts with 4-bit gradients, and `cpd` makes each host one worker."""

import copy
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import AdamW
from torch.testing import assert_close

from decent_opt.integrations._internal.launcher.averaging import registered
from decent_opt.integrations.ddp import GossipState, decentralize, gossip_hook, host_groups
from tests.helpers.combinations import quick
from tests.integrations.launcher.local_scripts import launched, weights

pytestmark = pytest.mark.timeout(300)
WIDTH = 256


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Tanh(), nn.Linear(WIDTH, WIDTH, bias=False))


def loss_of(model, step):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    return model(torch.randn(4, WIDTH, generator=generator)).square().mean()


def train(model, optimizer, steps):
    for step in steps:
        with model.no_sync():
            loss_of(model, 50 + step).backward()
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def pair(**options):
    model = DistributedDataParallel(network(), **options)
    return model, AdamW(model.parameters(), 1e-3)


def first_step(rank, method, kind):
    exact = network()
    loss_of(exact, 0).backward()
    mean = exact[0].weight.grad / dist.get_world_size()
    dist.all_reduce(mean)
    with launched(method, **({"host_size": "auto"} if kind == "host_size" else {})):
        model, optimizer = pair(static_graph=kind == "static", gradient_as_bucket_view=kind == "static")
        with model.join() if kind == "join" else nullcontext():
            if kind != "join" or rank:
                loss_of(model, 0).backward()
        if kind == "join":
            return None
        probed = model.module[0].weight.grad.clone()
        assert 0.01 < (probed - mean).norm() / mean.norm() < 0.15  # 4 bits leave an error of about a tenth.
        assert not copy.deepcopy(model)._comm_hooks
        if kind == "own hook":
            state = GossipState(optimizer, ddp=model, algorithm="onebit")
            model.register_comm_hook(state, gossip_hook)
            train(model, optimizer, range(2))
            state.rounds.close()
            return probed
        optimizer.step((lambda: None) if kind == "closure" else None)
        summary = registered()[0].algorithm.monitor.report._summary()
        first_round = 1.2 if method == "onebit" and kind == "plain" else 0
        assert 4 < 8 * summary.sent_bytes / (2 * WIDTH**2) < 4.5 + first_round
        assert (summary.steps, summary.plain_bytes) == (1, 8 * WIDTH**2)
        return probed


STARTS = [("bare cpd", kind) for kind in ("plain", "closure", "own hook", "host_size", "static", "join")]


@pytest.mark.parametrize(("method", "kind"), quick(STARTS[:3], [*STARTS, ("onebit", "plain"), ("onebit", "closure")]))
def test_gradients_before_the_first_step_take_four_bits(ranks, method, kind):
    results = ranks.run(first_step, 2 if method == "onebit" else 4, (method, kind))
    assert_close(results, results[:1] * len(results), rtol=0, atol=0)


def against_explicit_hosts(rank):
    with launched("bare cpd"):
        hosts = host_groups()
        reference, optimizer = pair(process_group=hosts.intra_node)
        optimizer = decentralize(reference, optimizer, hosts=hosts)
        train(reference, optimizer, range(12))
        optimizer.close()
        model, optimizer = pair()
        train(model, optimizer, range(12))
        assert torch.equal(weights(model), weights(reference))
        dist.barrier()
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(model, optimizer, range(12, 20))
        expected = weights(model)
    for is_wrapped in (False, True):
        with launched("saved"):
            model, optimizer = pair()
            optimizer = decentralize(model, optimizer) if is_wrapped else optimizer
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(copy.deepcopy(saved[1]))
            train(model, optimizer, range(12, 20))
            assert torch.equal(weights(model), expected)
    optimizer.close()


def test_cpd_trains_and_resumes_like_ddp_within_hosts(ranks):
    ranks.run(against_explicit_hosts, 4)


def irregular(rank, kind):
    with launched("bare cpd"):
        model = DistributedDataParallel(network())
        optimizer = AdamW(model.parameters(), 1e-3, fused=kind == "fused")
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
            if not (is_odd and kind == "skip"):
                scaler.step(optimizer)
                scaler.update()
        dist.barrier()
        train(model, optimizer, range(3))
        dist.barrier()
        assert registered()[0].transport.size == (4 if kind == "drift" else 2)
        return weights(model)


@pytest.mark.parametrize("kind", quick(["skip", "drift"], ["skip", "drift", "unused", "overflow", "fused", "closure"]))
def test_one_rank_of_a_host_may_break_the_rules_of_ddp(ranks, kind):
    results = ranks.run(irregular, 4, (kind,))
    assert_close(results, results[:1] * 4, rtol=0, atol=0)


def with_obstacle(rank, kind):
    def start():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(8, 4, sparse=kind == "sparse"), nn.Linear(4, 1))
        if kind == "several optimizers":
            return model, decentralize(model, [AdamW(layer.parameters()) for layer in model])
        return model, [decentralize(model, torch.optim.SGD(model.parameters(), 0.1))]

    def run(steps):
        for step in steps:
            model(torch.tensor([rank, step])).square().sum().backward()
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
        return weights(model)

    with launched("bare cpd"):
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


@pytest.mark.parametrize("kind", ["sparse", "several optimizers"])
def test_an_obstacle_leaves_one_worker_per_rank_also_after_a_resume(ranks, kind):
    ranks.run(with_obstacle, 4, (kind,))
