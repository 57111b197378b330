"""Copies of a weight on tensor-parallel ranks drift no more than without decent-opt, if sums round differently."""

from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.nccl import Communicator
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from tests.gpu.frameworks import launched, on_hosts
from tests.helpers.megatron_import import import_megatron
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.engines import flat, own_part

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.router = nn.Parameter(torch.zeros(128, 64, device="cuda"))
        self.norm = nn.Parameter(torch.zeros(1024, device="cuda"))
        self.split = nn.Parameter(torch.zeros(128, 64, device="cuda"))
        self.split.tensor_model_parallel = True

    def forward(self, seed):
        """Give the duplicates random gradients. Groups of two sum alike in any order, so their peers' inputs differ."""
        generator = torch.Generator().manual_seed(100 * seed + dist.get_rank() // 2)
        factor = 1 + 2e-7 * (dist.get_rank() % 2) * (dist.get_world_size() == 4)
        *duplicates, split = (
            p.to_local() if hasattr(p, "to_local") else p for p in (self.router, self.norm, self.split)
        )
        terms = [(p * torch.randn(p.shape, generator=generator).cuda()).sum() for p in duplicates]
        return factor * sum(terms) + 0 * split.sum()


def fsdp2(mesh, dimensions="data"):
    model = Model()
    model.norm = nn.Parameter(distribute_tensor(model.norm, mesh["tensor"], [Replicate()]))
    model.split = nn.Parameter(distribute_tensor(model.split, mesh["tensor"], [Shard(1)]))
    fsdp.fully_shard(model, mesh=mesh[dimensions])
    for micro_batch in range(2):
        model.set_requires_all_reduce(micro_batch == 1)
        model(micro_batch).backward()
    return flat([model.router.grad, model.norm.grad])


def zero(stage, mesh):
    import deepspeed
    from deepspeed.utils import groups, safe_get_full_grad

    small_deepspeed.ready()
    mpu = SimpleNamespace()
    for name, group in (("data", mesh.get_group("data")), ("model", mesh.get_group("tensor"))):
        for part, value in (("group", group), ("rank", group.rank()), ("world_size", group.size())):
            setattr(mpu, f"get_{name}_parallel_{part}", lambda value=value: value)
    model = Model()
    config = {"train_micro_batch_size_per_gpu": 1, "zero_allow_untested_optimizer": True}
    config["zero_optimization"] = {"stage": stage, "reduce_bucket_size": 20000}
    with mock.patch.object(groups, "mpu", None):
        engine, *_ = deepspeed.initialize(
            model=model, optimizer=torch.optim.SGD(model.parameters()), mpu=mpu, config=config
        )
        engine.backward(engine(0))
        return flat(map(safe_get_full_grad, [model.router, model.norm]))


def megatron(is_sharded, mesh):
    import_megatron()
    from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
    from megatron.core.process_groups_config import ProcessGroupCollection
    from megatron.core.transformer import TransformerConfig

    data, one, tensor = mesh.get_all_groups()
    model = DistributedDataParallel(
        TransformerConfig(num_layers=1, num_attention_heads=1),
        DistributedDataParallelConfig(use_distributed_optimizer=is_sharded),
        Model(),
        pg_collection=ProcessGroupCollection(dp=data, expt_dp=data, tp=tensor, pp=one, ep=one),
    )
    model(0).backward()
    model.finish_grad_sync()
    return flat([own_part(model.buffers[0].grad_data, data.rank(), data.size())])


ENGINES = {"FSDP2": fsdp2, "HSDP": partial(fsdp2, dimensions=("data", "one"))}
ENGINES |= {f"ZeRO-{stage}": partial(zero, stage) for stage in (0, 2, 3)}
ENGINES |= {"Megatron": partial(megatron, True), "Megatron without shards": partial(megatron, False)}


def gradients(engines):
    mesh = init_device_mesh("cuda", (dist.get_world_size() // 2, 1, 2), mesh_dim_names=("data", "one", "tensor"))
    with mock.patch.object(Communicator, "varies_order", True):
        runs = {name: partial(ENGINES[name], mesh) for name in engines}
        return {name: torch.stack([run(), launched(run, algorithm="allreduce")]) for name, run in runs.items()}


@pytest.mark.parametrize(
    ("hosts", "engines"),
    [
        pytest.param((0, 0, 1, 1), list(ENGINES), id="inputs that differ"),
        pytest.param(
            (0,) * 6 + (1, 1),
            ["FSDP2", "Megatron"],
            id="orders that differ",
            marks=[pytest.mark.long, pytest.mark.emulated],
        ),
    ],
)
def test_duplicated_gradients_differ_only_by_rounding(ranks, hosts, engines):
    results = on_hosts(ranks, partial(gradients, engines), hosts)
    for name in engines:
        first, second = (torch.cat([result[name] for result in results[peer::2]], dim=1) for peer in (0, 1))
        plain, ours = (first - second).norm(dim=1)
        assert 0 < ours < 1.2 * plain, name  # Quantized, they would differ a million times as much.
        torch.testing.assert_close(first[1], first[0], msg=name)
