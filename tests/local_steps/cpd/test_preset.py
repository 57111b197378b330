"""The name `cpd` selects a preset. `cpd-paper`, the class `CPDSGDM` and the runs that they saved do not."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from decent_opt import CPDSGDM, Decentralized
from decent_opt.local_steps.state.param_groups import GAMMA
from decent_opt.testing import run_ranks

PAPER = {"period": 8, "parts": 1, "topology": "ring", "gamma": 0.4}
PRESET = {"period": 8, "parts": 8, "topology": "auto", "gamma": 0.8}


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


def test_each_name_has_its_documented_settings():
    preset = replicas(wrapped(algorithm="cpd", period=8))
    paper = replicas(by_class)
    assert not torch.equal(preset, paper)
    assert torch.equal(replicas(wrapped(algorithm="cpd-paper", **PRESET)), preset)
    assert torch.equal(replicas(wrapped(algorithm="cpd-paper", **PAPER)), paper)
    assert torch.equal(replicas(wrapped(algorithm="cpd-paper")), paper)


@pytest.mark.parametrize("make", [by_class, wrapped(algorithm="cpd", period=8)], ids=["paper", "preset"])
def test_a_saved_run_keeps_its_method(make):
    for resume_with in (wrapped(algorithm="cpd"), wrapped(), make):
        assert torch.equal(replicas(make, resume_with), replicas(make))


@pytest.mark.parametrize("period", [1, 3, 12, "0:5,20:7"])
def test_a_script_may_change_the_period_of_the_preset(period):
    mixed = replicas(wrapped(algorithm="cpd"), periods={5: period})
    unmixed = replicas(wrapped(algorithm="cpd"), periods={0: 10**9})
    torch.testing.assert_close(mixed.mean(0), unmixed.mean(0))  # Mixing preserves the average.
    assert (mixed.var(0).mean(1) < 0.8 * unmixed.var(0).mean(1)).all()


@pytest.mark.parametrize(
    ("option", "gamma"),
    [
        ({"seed": 1}, 0.8),
        ({"warmup_steps": 10}, 0.8),
        ({"period": 16}, 0.8),
        ({"topology": "ring"}, 0.8),
        ({"order": "fresh", "parts": 1}, 0.8),
        ({"outer_momentum": 0.5}, 0.4),
        ({"parts": 1}, 0.5),  # the limit for copies that are a whole period old
        ({"compressor": "topk"}, 0.03),
    ],
    ids=str,
)
def test_gamma_changes_only_where_it_would_be_unstable(option, gamma):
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

    assert run_ranks(gammas, 4, "loopback")[0] == pytest.approx((gamma, gamma))
