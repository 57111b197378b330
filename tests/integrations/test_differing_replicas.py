"""Replicas that the script has created cause one warning if they differ, and none otherwise."""

from contextlib import nullcontext
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from decent_opt import DecentConfig
from decent_opt.exchange.attachment import attach
from decent_opt.integrations._internal.ddp.script_hooks import attach_to_ddp
from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded
from decent_opt.integrations._internal.fsdp1.adapter import FSDP1Adapter
from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook
from decent_opt.replica import comparison

pytestmark = pytest.mark.timeout(120)


def attached(engine):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    config = DecentConfig(algorithm="allreduce", host_size=2)
    if engine == "ddp":
        model = DistributedDataParallel(model)
        return model, attach_to_ddp(model, config)
    if engine == "hook":
        model = DistributedDataParallel(model)
        state = QuantizedState(model=model, host_size=2)
        model.register_comm_hook(state, quantized_hook)
        return model, state
    if engine == "fsdp1":
        model = FullyShardedDataParallel(
            model, sharding_strategy=ShardingStrategy.NO_SHARD, device_id=torch.device("cpu")
        )
        return model, attach(FSDP1Adapter(model), config)
    fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard")))
    return model, compress_as_sharded(model, config)


def warnings_of_run(rank, engine, does):
    model, attachment = attached(engine)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.manual_seed(rank)
    if does == "loads" and rank >= 2:  # Only the second host has found a checkpoint.
        last = list(model.parameters())[-1]
        getattr(last, "_local_tensor", last).data.add_(1e-3)
    with mock.patch.object(comparison.logger, "warning") as warning, model.join() if does == "joins" else nullcontext():
        for _ in range(1 if (does, rank) == ("joins", 3) else 10):
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    attachment.close()
    return [call.args[0] % call.args[1:] for call in warning.call_args_list]


@pytest.mark.parametrize(
    ("engine", "name"), [("ddp", "2.bias"), ("hook", "2.bias"), ("hsdp", "2.bias"), ("fsdp1", "flat parameter 0")]
)
def test_a_checkpoint_on_only_one_host_causes_one_warning(ranks, engine, name):
    assert not any(ranks.run(warnings_of_run, 4, (engine, "")))
    (warning,), _, *others = ranks.run(warnings_of_run, 4, (engine, "loads"))
    assert warning.startswith(f"The replicas differ in {name} at gradient exchange 2,")
    assert "only some hosts have found a checkpoint" in warning
    assert not any(others)


@pytest.mark.parametrize("engine", ["ddp", "hook"])
def test_a_rank_that_has_run_out_of_data_causes_no_warning(ranks, engine):
    assert not any(ranks.run(warnings_of_run, 4, (engine, "joins")))
