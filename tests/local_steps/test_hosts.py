"""Under `cpd`, hosts are the workers with any of its options. The oracle has one rank per host, with both batches."""

from __future__ import annotations

import copy
from contextlib import closing

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from decent_opt import decentralize
from decent_opt.testing import run_ranks
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import batch, net, sgd
from tests.integrations.hugging_face.environment import on_hosts

STEPS = 20


def train(model, optimizer, ranks, steps):
    for step in steps:
        optimizer.zero_grad()
        (sum(model(batch(rank, step)).square().mean() for rank in ranks) / len(ranks)).backward()
        optimizer.step()


def as_host(host, options):
    model = net().double()
    model.register_forward_pre_hook(lambda _, inputs: inputs[0].double())
    with closing(decentralize(model, sgd(model), **{"algorithm": "cpd", **options})) as optimizer:
        train(model, optimizer, [2 * host, 2 * host + 1], range(STEPS))
    return flat(model)


def as_rank(rank, options, resumes):
    def start(**given):
        model = net().double()
        model.register_forward_pre_hook(lambda _, inputs: inputs[0].double())
        model = DistributedDataParallel(model)
        return model, decentralize(model, sgd(model), **given)

    with on_hosts("aabb"):
        model, optimizer = start(**{"algorithm": "cpd", **options})
        train(model, optimizer, [rank], range(11))
        if resumes:
            state, weights = copy.deepcopy((optimizer.state_dict(), [p.data for p in model.parameters()]))
            optimizer.close()
            model, optimizer = start()
            for parameter, saved in zip(model.parameters(), weights, strict=True):
                parameter.data.copy_(saved)
            optimizer.load_state_dict(state)
        with closing(optimizer):
            train(model, optimizer, [rank], range(11, STEPS))
            return flat(model), optimizer.rounds.transport.size


OPTIONS = [
    {"seed": 1},
    {"warmup_steps": 3},
    {"period": 3},
    {"period": [(0, 2), (8, 4)]},
    {"parts": 1},
    {"order": "fresh"},
    {"outer_momentum": 0.5, "period": 2},
    {"global_every": 2, "period": 2},
    {"compressor": "topk:share=0.1", "dense": ["*.bias"]},
    {"compressor": "int8", "parts": 1, "period": 2},
    {"topology": "ring"},
    {"algorithm": "onebit"},
    {"sync_init": False},
]


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_hosts_are_the_workers_with_any_option(ranks, options):
    options = {"period": 8, **options}
    expected = run_ranks(as_host, 2, "loopback", (options,))
    for resumes in (False, True):
        for rank, (weights, workers) in enumerate(ranks.run(as_rank, 4, (options, resumes))):
            assert workers == 2
            torch.testing.assert_close(weights, expected[rank // 2])  # The gradients are summed in another order.


@pytest.mark.parametrize("options", [{"period": "auto"}, {"gamma": "auto", "period": 1}], ids=str)
def test_the_ranks_of_a_host_tune_alike(ranks, options):
    (first, workers), (second, _), (other_host, _), _ = ranks.run(as_rank, 4, (options, False))
    assert workers == 2
    assert torch.equal(first, second)
    assert not torch.equal(first, other_host)


def test_a_matrix_for_the_ranks_makes_each_a_worker(ranks):
    options = {"topology": [[0.25] * 4] * 4}
    assert [workers for _, workers in ranks.run(as_rank, 4, (options, True))] == [4] * 4
