"""FSDP2 with modules on different meshes: only replicated parameters are mixed."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt.errors import DecentError
from decent_opt.integrations.fsdp import decentralize
from decent_opt.integrations.fsdp_blocks import ShardedBlocks
from decent_opt.testing import RankPool, seeded


def two_by_two() -> DeviceMesh:
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))


def mixture(mesh: DeviceMesh, of_expert: DeviceMesh, seed: int = 0) -> nn.Module:
    """The dense layer comes last, so the last parameter's mesh is not everybody's."""
    with seeded(seed):
        model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 4))
    fully_shard(model[0], mesh=of_expert)
    fully_shard(model[1], mesh=mesh["shard"])
    return fully_shard(model, mesh=mesh["shard"])


def step(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, number: int) -> None:
    optimizer.zero_grad()
    data = torch.Generator().manual_seed(100 * rank + number)
    (model(torch.randn(8, 4, generator=data)) - 1.0 - rank).square().mean().backward()
    optimizer.step()


def optimizer_of(model: nn.Module, dense: float = 0.0) -> torch.optim.Optimizer:
    groups = [{"params": model[0].parameters()}, {"params": model[1].parameters(), "lr": dense}]  # type: ignore[index]
    return torch.optim.SGD(groups, lr=0.1)


def shard(parameter: Any) -> Tensor:
    assert isinstance(parameter, DTensor)
    return parameter.to_local().detach().clone()


def over_all_ranks(rank: int) -> bool:
    """The dense layer stands still, so that both train the experts alike."""
    mesh, world = two_by_two(), init_device_mesh("cpu", (4,))
    model, plain = mixture(mesh, world), mixture(mesh, world)
    optimizer, alone = (
        decentralize(model, optimizer_of(model), mesh=mesh, algorithm="pd", period=1),
        optimizer_of(plain),
    )
    for number in range(4):
        step(model, optimizer, rank, number)
        step(plain, alone, rank, number)
    with optimizer.averaged():
        same = torch.equal(shard(model[0].weight), shard(plain[0].weight))  # type: ignore[index]
    optimizer.consensus_()
    return same and torch.equal(shard(model[0].weight), shard(plain[0].weight))  # type: ignore[index]


def test_globally_sharded_parameters_are_left_to_fsdp2(ranks: RankPool) -> None:
    assert ranks.run(over_all_ranks, 4, ()) == [True] * 4


def on_its_own_rank(rank: int) -> tuple[Tensor, Tensor]:
    """Each rank of a host has an expert, and the same rank of another host a copy of it."""
    mesh = two_by_two()
    single = init_device_mesh("cpu", (4, 1), mesh_dim_names=("ranks", "one"))["one"]
    model = mixture(mesh, single, seed=rank)
    optimizer = decentralize(
        model, optimizer_of(model, dense=0.1), mesh=mesh, algorithm="pd", period=1, topology="complete"
    )
    for number in range(3):
        step(model, optimizer, rank, number)
    return shard(model[0].weight), shard(model[1].weight)  # type: ignore[index]


def test_experts_of_a_host_are_mixed_with_their_copies_on_other_hosts(ranks: RankPool) -> None:
    found = ranks.run(on_its_own_rank, 4, ())
    for rank, counterpart, neighbour in ((0, 2, 1), (1, 3, 0)):
        torch.testing.assert_close(found[rank], found[counterpart])
        assert (found[rank][0] - found[neighbour][0]).abs().max() > 0.1


def over_both_dimensions(rank: int, named: bool, blocks: bool) -> str:
    mesh = two_by_two()
    model = mixture(mesh, mesh["replicate"])
    if named:
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["0.weight", "0.bias"])
    before = shard(model[0].weight)  # type: ignore[index]
    try:
        if blocks:
            ShardedBlocks(model, mesh)
        else:
            optimizer = decentralize(model, optimizer_of(model), mesh=mesh, algorithm="pd", period=1)
            optimizer.consensus_()
    except DecentError as error:
        return str(error)
    return "untouched" if torch.equal(shard(model[0].weight), before) else "changed"  # type: ignore[index]


def test_ambiguous_replication_raises(ranks: RankPool) -> None:
    for answer in ranks.run(over_both_dimensions, 4, (False, False)):
        assert 'got 1.weight sharded over "shard" and 0.weight over "replicate"' in answer
        assert '_set_params_and_buffers_to_ignore_for_model(model, ["0.weight"])' in answer
    assert ranks.run(over_both_dimensions, 4, (True, False)) == ["untouched"] * 4
    for answer in ranks.run(over_both_dimensions, 4, (True, True)):
        assert "0.weight" in answer


def test_shards_support_foreach() -> None:
    from torch.optim.optimizer import _foreach_supported_types

    from decent_opt.integrations._internal.fsdp.shards import Shard

    assert Shard in _foreach_supported_types
