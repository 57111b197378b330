"""`decentralize(algorithm="blocks")` over Horovod."""

from __future__ import annotations

import pytest

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

import torch

from decent_opt.integrations.horovod import decentralize
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import batch, net, train
from tests.reference.blocks import assert_matches, simulate


def train_and_resume(rank):
    model = net()
    first = decentralize(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="blocks", tau=0.25)
    train(model, first, rank, range(3))
    second = decentralize(model, torch.optim.SGD(model.parameters(), 0.1))
    second.load_state_dict(first.state_dict())
    train(model, second, rank, range(3, 6))
    return flat(model)


def test_resumed_run_matches_reference(worlds):
    first, second = worlds[2].run(train_and_resume)
    model = net()
    expected = simulate(model, lambda rank, step: model(batch(rank, step)).square().mean(), 2, 6, 0.1, tau=0.25)
    assert torch.equal(first, second)
    assert_matches(first, expected)
