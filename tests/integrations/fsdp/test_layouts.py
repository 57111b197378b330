"""Other meshes that FSDP2 shards over: replicas and shards at once (HSDP), and tensor parallelism inside a replica."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from decent_opt import Decentralized, checkpoint
from decent_opt.errors import ConfigError
from decent_opt.integrations.fsdp import decentralize
from decent_opt.testing import RankPool, run_ranks
from tests.integrations.fsdp.small_fsdp import loss_of, optimizer_of, rows, sharded, whole
from tests.integrations.fsdp.tensor_parallel import Mlp, in_three_dimensions


def train(rank: int, hybrid: bool) -> tuple[list[Tensor], int]:
    """`onebit` with AdamW; a model over both dimensions says by itself which mesh it has."""
    net, mesh = sharded(hybrid=hybrid)
    optimizer = decentralize(
        net, optimizer_of("adamw", net.parameters()), mesh=None if hybrid else mesh, algorithm="onebit", timeout=60
    )
    path = []
    for step in range(5):
        loss_of(net, rows(rank, step)).backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
        path.append(whole(net))
    with optimizer.averaged():
        path.append(whole(net))
    sent = optimizer.monitor.bytes_sent
    optimizer.close()
    return path, sent


@pytest.mark.long
def test_a_model_over_replicas_and_shards_trains_as_one_over_shards(ranks: RankPool) -> None:
    found, wanted = ranks.run(train, 4, (True,)), ranks.run(train, 4, (False,))
    for (path, sent), (expected, sent_there) in zip(found, wanted, strict=True):
        assert all(torch.equal(one, other) for one, other in zip(path, expected, strict=True))
        assert sent == sent_there
    assert not torch.equal(found[0][0][0], found[2][0][0])  # gradients are not averaged across replicas
    assert torch.equal(found[0][0][-1], found[2][0][-1])


STEPS = 4


def loss(model: nn.Module, replica: int, place: int, step: int) -> Tensor:
    draw = torch.Generator().manual_seed(100 * replica + 10 * place + step)
    x = torch.randn(4, 8, generator=draw)
    return (model(x) - x.roll(1, 1)).square().mean()


def tensor_parallel(rank: int, hybrid: bool, folder: str | None = None) -> list[Tensor]:
    """With a folder: the run is saved after two steps, and goes on in another model."""
    model, mesh = in_three_dimensions(hybrid)

    def optimizer_for(model: Mlp) -> Decentralized:
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        return decentralize(model, sgd, mesh=mesh, algorithm="pd", period=2, topology="complete", timeout=60)

    optimizer, path = optimizer_for(model), []
    for step in range(STEPS):
        if folder is not None and step == 2:
            checkpoint.save(folder, model=model, optimizer=optimizer)
            optimizer.close()
            model, mesh = in_three_dimensions(hybrid, seed=1)
            optimizer = optimizer_for(model)
            checkpoint.load(folder, model=model, optimizer=optimizer)
        optimizer.zero_grad()
        loss(model, rank // 4, rank // 2 % 2, step).backward()  # ranks that share tensors have the same batch
        optimizer.step()
        path.append(torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()]))  # type: ignore[attr-defined]
    optimizer.close()
    return path


def whole_replicas(rank: int) -> list[Tensor]:
    model = Mlp()
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer, path = Decentralized(sgd, model=model, algorithm="pd", period=2, topology="complete"), []
    for step in range(STEPS):
        optimizer.zero_grad()
        (sum(loss(model, rank, place, step) for place in range(2)) / 2).backward()  # type: ignore[union-attr]
        optimizer.step()
        path.append(torch.cat([p.detach().flatten() for p in model.parameters()]).clone())
    return path


@pytest.mark.long
@pytest.mark.parametrize("hybrid", [False, True])
def test_tensor_parallelism_inside_a_replica(ranks: RankPool, hybrid: bool) -> None:
    wanted = run_ranks(whole_replicas, 2, "loopback")
    for rank, path in enumerate(ranks.run(tensor_parallel, 8, (hybrid,))):
        for found, expected in zip(path, wanted[rank // 4], strict=True):
            torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)
    assert not torch.equal(wanted[0][0], wanted[1][0])


@pytest.mark.long
def test_tensor_parallel_replicas_resume_bit_exactly(ranks: RankPool, tmp_path: Path) -> None:
    wanted = ranks.run(tensor_parallel, 8, (False,))
    for found, expected in zip(ranks.run(tensor_parallel, 8, (False, str(tmp_path / "saved"))), wanted, strict=True):
        assert all(torch.equal(one, other) for one, other in zip(found, expected, strict=True))


def cut_otherwise(rank: int, folder: str) -> str:
    mesh, model = init_device_mesh("cpu", (2, 4), mesh_dim_names=("replicate", "shard")), Mlp()
    fully_shard(model, mesh=mesh)
    with pytest.raises(ConfigError) as error:
        checkpoint.load(folder, model=model)
    return str(error.value)


def test_doubly_sharded_checkpoint_loads_with_same_layout(ranks: RankPool, tmp_path: Path) -> None:
    folder = str(tmp_path / "saved")
    ranks.run(tensor_parallel, 8, (False, folder))
    for message in ranks.run(cut_otherwise, 8, (folder,)):
        assert message.startswith("model must have the checkpoint's layout for tensors that are sharded along several")


def refused(rank: int, case: str) -> str:
    model: Any = nn.Linear(4, 4)
    if case == "pipeline":  # each stage is sharded over two ranks, and has a copy
        mesh = init_device_mesh("cpu", (2, 2, 2), mesh_dim_names=("stage", "replicate", "shard"))
        fully_shard(model, mesh=mesh["shard"])
    else:
        mesh = init_device_mesh("cpu", (2, 4), mesh_dim_names=("replicate", "shard"))
        fully_shard(model, mesh=init_device_mesh("cpu", (8,)))
    with mock.patch.dict(os.environ, LOCAL_WORLD_SIZE="4"), pytest.raises(ConfigError) as error:
        decentralize(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            mesh=mesh if case != "no mesh" else None,
            algorithm="pd",
            period=2,
        )
    return str(error.value)


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("pipeline", "is not sharded over, got ['stage', 'replicate']. For pipeline stages, use decent_opt."),
        ("world", "mesh must have a dimension across replicas"),
        (
            "no mesh",
            'Use fully_shard(..., mesh=init_device_mesh(device, (2, 4), mesh_dim_names=("replicate", "shard")))',
        ),
    ],
)
def test_missing_replicas_error_suggests_mesh(ranks: RankPool, case: str, expected: str) -> None:
    for message in ranks.run(refused, 8, (case,)):
        assert expected in message
