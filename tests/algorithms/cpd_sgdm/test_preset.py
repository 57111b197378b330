"""The name `cpd` alone selects a preset. Explicit options, the class `CPDSGDM` and saved runs do not."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from decent_opt import CPDSGDM, Decentralized
from decent_opt.config.default_exchange import CPD_EXCHANGE
from decent_opt.state.param_groups import GAMMA
from decent_opt.testing import run_ranks

PAPER = {"algorithm": "cpd", "period": 8, "topology": "ring", "compressor": "sign", "gamma": 0.4}


def wrapped(**options):
    return lambda weights: Decentralized(torch.optim.SGD(weights, 0.1, 0.9), **options)


def by_class(weights):
    return CPDSGDM(weights, 0.1)


def train(rank, make, resume_with, periods):
    weight = nn.Parameter(torch.ones(32, 64))
    optimizer = make([weight])
    for step in range(40):
        if step == 19 and resume_with:
            saved = copy.deepcopy((weight.data, optimizer.state_dict()))
            weight = nn.Parameter(torch.ones(32, 64))
            optimizer = resume_with([weight])
            weight.data.copy_(saved[0])
            optimizer.load_state_dict(saved[1])
        if step in periods:
            optimizer.param_groups[0]["period"] = periods[step]
        weight.grad = torch.randn(32, 64, generator=torch.Generator().manual_seed(100 * rank + step))
        optimizer.step()
    optimizer.close()
    return weight.data


def replicas(make, resume_with=None, periods=()):
    return torch.stack(run_ranks(train, 4, "loopback", (make, resume_with, periods)))


def test_only_the_bare_name_selects_the_preset():
    preset = replicas(wrapped(**CPD_EXCHANGE))
    paper = replicas(wrapped(**PAPER))
    assert not torch.equal(preset, paper)
    for options in ({}, {"report": False, "timeout": 60}):
        assert torch.equal(replicas(wrapped(algorithm="cpd", **options)), preset)
    for options in ({"order": "paper"}, {"period": 8}, {"parts": 1}, {"compressor": "sign"}):
        assert torch.equal(replicas(wrapped(algorithm="cpd", **options)), paper)
    assert torch.equal(replicas(by_class), paper)


@pytest.mark.parametrize("make", [by_class, wrapped(algorithm="cpd")], ids=["as-in-0.5.0", "preset"])
def test_a_saved_run_keeps_its_method(make):
    for resume_with in (wrapped(algorithm="cpd"), wrapped(), by_class):
        assert torch.equal(replicas(make, resume_with), replicas(make))


@pytest.mark.parametrize("period", [1, 3, 12, "0:5,20:7"])
def test_a_script_may_change_the_period_of_the_preset(period):
    mixed = replicas(wrapped(algorithm="cpd"), periods={5: period})
    unmixed = replicas(wrapped(algorithm="cpd"), periods={0: 10**9})
    torch.testing.assert_close(mixed.mean(0), unmixed.mean(0))  # Mixing preserves the average.
    assert (mixed.var(0).mean(1) < 0.8 * unmixed.var(0).mean(1)).all()


@pytest.mark.parametrize("option", [{"period": 16}, {"topology": "ring"}, {"compressor": "topk"}])
def test_a_resume_with_other_options_drops_the_gamma_of_the_preset(option):
    def gammas(rank):
        weight = nn.Parameter(torch.ones(32, 64))
        weight.grad = torch.full_like(weight, rank)
        optimizer = wrapped(algorithm="cpd")([weight])
        optimizer.step()
        saved = copy.deepcopy(optimizer.state_dict())
        optimizer.close()
        optimizer = wrapped(algorithm="cpd", **option)([weight])
        of_new_run = optimizer.param_groups[0][GAMMA]
        optimizer.load_state_dict(saved)
        optimizer.close()
        return of_new_run, optimizer.param_groups[0][GAMMA]

    of_new_run, resumed = run_ranks(gammas, 4, "loopback")[0]
    assert resumed == of_new_run < CPD_EXCHANGE["gamma"]
