"""Copies of a weight in a script's own tensor-parallel layers stay equal, or the job raises an error."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import DeviceMesh

from decent_opt.errors import ConfigError
from tests.integrations.engines import launcher


class Split(nn.Module):
    """Each tensor-parallel rank has a copy of `embed`, whose gradient has its own rounding error."""

    def __init__(self, peers, error):
        super().__init__()
        self.peers = peers
        self.error = error
        torch.manual_seed(0)
        self.embed = nn.Linear(32, 256, bias=False)
        torch.manual_seed(1 + dist.get_rank() % 2)
        self.up = nn.Linear(256, 64, bias=False)
        self.down = nn.Linear(64, 32, bias=False)

    def summed(self, x):
        x = x.detach().clone()
        if self.peers is not None:
            dist.all_reduce(x, group=self.peers)
        return x

    def forward(self, x):
        hidden = self.embed(x)
        hidden.register_hook(lambda gradient: self.summed(gradient) * (1 + self.error * torch.randn_like(gradient)))
        part = self.down(self.up(hidden).tanh())
        return self.summed(part) + (part - part.detach())


def train(rank, engine, error, is_coupled=True, synchronizes=False):
    with launcher(algorithm="allreduce"):
        mesh = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("data", "peers"))
        model = inner = Split(mesh.get_group("peers") if is_coupled else None, error)
        if engine == "DDP":
            model = nn.parallel.DistributedDataParallel(inner, process_group=mesh.get_group("data"))
        elif engine == "FSDP2":
            fsdp.fully_shard(inner, mesh=mesh["data"])
        else:
            policy = fsdp.wrap.ModuleWrapPolicy({nn.Linear})
            cpu = torch.device("cpu")
            model = fsdp.FullyShardedDataParallel(inner, mesh.get_group("data"), auto_wrap_policy=policy, device_id=cpu)
        optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
        try:
            for batch in torch.randn(6, 16, 32, generator=torch.Generator().manual_seed(rank // 2)):
                (model(batch) - batch).square().mean().backward()
                if synchronizes:
                    dist.all_reduce(inner.embed.weight.grad, group=mesh.get_group("peers"))
                optimizer.step()
                optimizer.zero_grad()
        except ConfigError as refusal:
            return str(refusal)
    return None


@pytest.mark.parametrize("engine", ["DDP", "FSDP2", "FSDP1"])
def test_copies_that_drift_raise_on_all_ranks(own_ranks, engine):
    for message in own_ranks.run(train, 4, (engine, 2**-9)):
        assert "embed" in message and "drift apart" in message


@pytest.mark.parametrize(
    "settings",
    [(0, True, False), (2**-9, True, True), (0, False, False)],
    ids=["equal gradients", "synchronized gradients", "separate models with one pretrained layer"],
)
def test_other_jobs_continue(own_ranks, settings):
    assert own_ranks.run(train, 4, ("DDP", *settings)) == [None] * 4
