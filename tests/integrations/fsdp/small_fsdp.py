"""Two replicas of two shards, as FSDP2 makes them, and the same training with whole replicas."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

from decent_opt import Decentralized
from decent_opt.integrations.fsdp import decentralize
from decent_opt.testing import seeded

HOSTS, PER_HOST = 2, 2


class Net(nn.Module):
    """Odd sizes, so that shards are padded; one rank's shard of the last bias is empty; a buffer that learns."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        with seeded(seed):
            self.first, self.second, self.last = nn.Linear(5, 7), nn.Linear(7, 7), nn.Linear(7, 1)
        self.register_buffer("seen", torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.seen += x.square().mean().detach()
        return self.last(torch.tanh(self.second(torch.tanh(self.first(x)))))


def rows(rank: int, step: int, count: int = 4) -> Tensor:
    return torch.randn(count, 5, generator=torch.Generator().manual_seed(1000 * rank + step))


def loss_of(model: nn.Module, x: Tensor) -> Tensor:
    return (model(x) - x.mean(1, keepdim=True)).square().mean()


def two_by_two() -> DeviceMesh:
    return init_device_mesh("cpu", (HOSTS, PER_HOST), mesh_dim_names=("replicate", "shard"))


def sharded(seed: int = 0, hybrid: bool = False, **policies: Any) -> tuple[Net, DeviceMesh]:
    """`hybrid`: over both dimensions, as HSDP has it."""
    mesh, net = two_by_two(), Net(seed)
    over = mesh if hybrid else mesh["shard"]
    for layer in (net.first, net.second):
        fully_shard(layer, mesh=over, **policies)
    fully_shard(net, mesh=over, **policies)
    return net, mesh


def optimizer_of(name: str, parameters: Any, lr: float = 0.05) -> torch.optim.Optimizer:
    if name == "sgdm":
        return torch.optim.SGD(parameters, lr=lr, momentum=0.9)
    return torch.optim.AdamW(parameters, lr=lr / 5)


def make(net: Net, mesh: DeviceMesh, name: str, **options: Any) -> Decentralized:
    return decentralize(net, optimizer_of(name, net.parameters()), mesh=mesh, **options)


def whole(net: Net) -> Tensor:
    """All parameters in one vector, gathered from the shards."""
    return torch.cat([p.detach().full_tensor().reshape(-1) for p in net.parameters()])  # type: ignore[attr-defined]


def replica_rows(replica: int, step: int) -> Tensor:
    """What a replica trains on: the batches of its ranks."""
    return torch.cat([rows(PER_HOST * replica + place, step) for place in range(PER_HOST)])
