"""In every engine, all shards and hosts of `cpd` take the period that the slowest rank needs."""

from __future__ import annotations

from contextlib import closing
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from decent_opt import decentralize
from decent_opt.integrations import fsdp
from decent_opt.integrations.ddp import GossipState, gossip_hook, host_groups
from decent_opt.local_steps.cpd.algorithm import CPDSGDMAlgorithm
from decent_opt.local_steps.state.period_fit import fit_in_force
from decent_opt.testing import seeded
from tests.helpers.combinations import quick

pytestmark = pytest.mark.timeout(200)
STEPS = 5
AUTO = {"algorithm": "cpd", "period": "auto"}  # The preset would average gradients at these rates.


def start():
    with seeded(0):
        return nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))


def slow_on_last_rank(rank):
    """The other ranks would choose a short period for so small a model."""
    return mock.patch.object(CPDSGDMAlgorithm, "codec_seconds_per_element", return_value=1.0 if rank == 3 else 0.0)


def with_torch(rank, engine):
    model = start()
    if engine == "FSDP2":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        base = torch.optim.AdamW(fully_shard(model, mesh=mesh).parameters())
        optimizer = fsdp.decentralize(model, base, mesh=mesh, **AUTO)
        rounds = optimizer.rounds
    elif engine == "hook":
        optimizer = torch.optim.AdamW(model.parameters())
        model = DistributedDataParallel(model)
        state = GossipState(optimizer, ddp=model, **AUTO)
        model.register_comm_hook(state, gossip_hook)
        rounds = state.rounds
    else:
        hosts = host_groups(2)
        model = DistributedDataParallel(model, process_group=hosts.intra_node)
        base = torch.optim.AdamW(model.parameters())
        optimizer = decentralize(model, base, hosts=hosts, shard_state=engine == "shard_state", **AUTO)
        rounds = optimizer.rounds
    with closing(rounds), slow_on_last_rank(rank):
        for _ in range(STEPS):
            model(torch.full((2, 32), float(rank))).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return fit_in_force(rounds.optimizer)


def with_deepspeed(rank, stage):
    from decent_opt.integrations.deepspeed import initialize
    from tests.integrations.deepspeed import small_deepspeed as small

    small.ready()
    model = start()
    settings = small.settings(small.Cell(stage), {}) | {"zero_allow_untested_optimizer": True}
    settings["decent_opt"] = {"algorithm": "cpd"} | ({"shard_group_size": 2} if stage else {})
    engine = initialize(model=model, config=settings, optimizer=torch.optim.AdamW(model.parameters()))[0]
    with closing(engine.decent), slow_on_last_rank(rank):
        for _ in range(STEPS):
            engine.backward(engine(torch.full((2, 32), float(rank))).sum())
            engine.step()
        return fit_in_force(engine.decent.rounds.optimizer)


def assert_longest_everywhere(fits):
    (fit,) = set(fits)
    assert fit.period == 128 and fit.is_measured


@pytest.mark.parametrize("engine", ["hook", "hosts", "shard_state", "FSDP2"])
def test_torch_ranks_choose_one_period(ranks, engine):
    assert_longest_everywhere(ranks.run(with_torch, 4, (engine,)))


@pytest.mark.parametrize("stage", quick([2], [0, 2, 3]))
def test_zero_partitions_choose_one_period(deepspeed_ranks, stage):
    pytest.importorskip("deepspeed")
    assert_longest_everywhere(deepspeed_ranks.run(with_deepspeed, 4, (stage,)))
