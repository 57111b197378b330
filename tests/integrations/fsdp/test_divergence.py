"""FSDP2 replicas that have diverged stop the run on every rank."""

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from decent_opt.errors import Disagreement
from decent_opt.integrations.fsdp import quantize_all_reduce

long = pytest.mark.long


def diverge(rank, shape, hybrid, options, name, edited_after, found_at):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 9), nn.BatchNorm1d(9), nn.Linear(9, 1))
    model[0].requires_grad_(False)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    # The buffers and the ignored parameter differ between ranks from the first step on.
    fully_shard(model, mesh=mesh if hybrid else mesh["shard"], ignored_params={model[1].bias})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    allreduce = quantize_all_reduce(model, mesh=mesh, **options)
    torch.manual_seed(rank)

    def train(steps):
        for _ in range(steps):
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    train(edited_after)
    if rank == 3:
        model.get_parameter(name).data.to_local()[0] += 1e-3
    with pytest.raises(Disagreement, match=rf"values of {name} after gradient exchange {found_at}\..*every replica"):
        train(found_at - edited_after)
    allreduce.close()


@pytest.mark.parametrize(
    "case",
    [
        ((2, 2), True, {"shard_group_size": "host"}, "0.weight", 0, 1),
        ((2, 2), False, {"algorithm": "blocks", "tau": 0.5}, "1.weight", 2, 4),
        pytest.param(((4, 1), False, {"host_size": 2}, "2.bias", 1, 2), marks=long),
        pytest.param(((2, 2), True, {}, "0.bias", 64, 100), marks=long),
    ],
    ids=str,
)
def test_a_change_of_one_shard_raises_on_every_rank(ranks, case):
    ranks.run(diverge, 4, case)
