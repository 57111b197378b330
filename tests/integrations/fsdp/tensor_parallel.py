"""A small model that combines replicas, FSDP2 shards and tensor parallelism."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from decent_opt.testing import seeded


class Mlp(nn.Module):
    """The first layer is cut by columns, the second by rows, the norm not at all."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        with seeded(seed):
            self.up, self.down, self.norm = nn.Linear(8, 16), nn.Linear(16, 8), nn.LayerNorm(8)

    def forward(self, x: Tensor) -> Tensor:
        return self.norm(x + self.down(torch.tanh(self.up(x))))


PLAN = {"up": ColwiseParallel(), "down": RowwiseParallel()}


def in_three_dimensions(hybrid: bool, seed: int = 0) -> tuple[Mlp, DeviceMesh]:
    mesh, model = init_device_mesh("cpu", (2, 2, 2), mesh_dim_names=("replicate", "shard", "tensor")), Mlp(seed)
    parallelize_module(model, mesh["tensor"], PLAN)
    return fully_shard(model, mesh=mesh["replicate", "shard"] if hybrid else mesh["shard"]), mesh
