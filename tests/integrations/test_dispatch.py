"""`from decent_opt import decentralize` gives the same result as the integration that fits the model."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel as DDP

from decent_opt import ConfigError, decentralize
from decent_opt.integrations import ddp, fsdp
from tests.integrations.fsdp import small_fsdp


def trained(rank, function, kind, algorithm):
    options = {}
    if kind in ("ddp", "plain"):
        model = DDP(small_fsdp.Net(0)) if kind == "ddp" else small_fsdp.Net(0)
    else:
        model, mesh = small_fsdp.sharded(hybrid=kind == "hsdp")
        options = {"mesh": mesh} if kind == "fsdp" else {}
    optimizer = function(model, torch.optim.AdamW(model.parameters(), lr=0.01), config=algorithm, **options)
    for step in range(3):
        small_fsdp.loss_of(model, small_fsdp.rows(rank, step)).backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.consensus_()
    optimizer.close()
    return torch.cat([getattr(p, "full_tensor", p.detach)().detach().flatten() for p in model.parameters()])


def both_ways(rank, kind, algorithm):
    specific = ddp.decentralize if kind in ("ddp", "plain") else fsdp.decentralize
    return [trained(rank, function, kind, algorithm) for function in (decentralize, specific)]


@pytest.mark.parametrize("algorithm", ["allreduce", pytest.param("onebit", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "kind", ["plain", "ddp", pytest.param("fsdp", marks=pytest.mark.long), pytest.param("hsdp", marks=pytest.mark.long)]
)
def test_one_function_serves_every_kind_of_model(ranks, kind, algorithm):
    results = ranks.run(both_ways, 4, (kind, algorithm))
    initial = torch.cat([p.detach().flatten() for p in small_fsdp.Net(0).parameters()])
    assert not torch.equal(results[0][0], initial)
    for general, specific in results:
        assert torch.equal(general, specific)
        assert torch.equal(general, results[0][0])


def test_swapped_arguments_are_explained():
    model = torch.nn.Linear(2, 2)
    with pytest.raises(ConfigError, match=r"model must be a torch.nn.Module, got .*decentralize\(model, optimizer\)"):
        decentralize(torch.optim.AdamW(model.parameters()), model)


def test_a_deepspeed_engine_is_sent_to_initialize(monkeypatch):
    class Engine(torch.nn.Linear):
        pass

    monkeypatch.setitem(sys.modules, "deepspeed", SimpleNamespace(DeepSpeedEngine=Engine))
    engine = Engine(2, 2)
    with pytest.raises(ConfigError, match=r"decent_opt\.integrations\.deepspeed\.initialize"):
        decentralize(engine, torch.optim.AdamW(engine.parameters()))
