"""Scripts that were written for sharding over all ranks, but get one replica per host for their local steps."""

import copy
import io

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import all_gather
from torch.distributed.tensor import DTensor
from torch.testing import assert_close

from decent_opt import ConfigError
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import training
from tests.integrations.launcher.local_scripts import backward, build, launched, train, weights

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def ranks():
    """Yield a pool for this module, because meshes leak process groups."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


def trained():
    model = build("FSDP2")
    train(model, [torch.optim.AdamW(model.parameters(), 0.01)], range(2))
    backward(model, 2)
    return model


def squared_norm(model):
    total = torch.zeros(())
    for parameter in model.parameters():
        total += parameter.grad.to_local().square().sum()
    return total


def combine_shards(rank):
    with launched("cpd"):
        model = trained()
        shard = model.first.weight.to_local().detach()[:3]
        for combine in (
            lambda: dist.all_reduce(squared_norm(model)),
            lambda: dist.all_reduce(squared_norm(model), group=model.first.weight.device_mesh.get_group()),
            lambda: all_gather([torch.empty(3, 5) for _ in range(4)], shard),
            lambda: dist.all_gather_object([None] * 4, shard.half()),
            lambda: torch.save(model.state_dict()["last.weight"].to_local().clone(), io.BytesIO()),
        ):
            with pytest.raises(ConfigError, match=r'"allreduce".*to_local'):
                combine()


def test_shards_of_a_host_cannot_be_combined_over_all_ranks(ranks):
    ranks.run(combine_shards, 4)


def use_shards(rank, folder):
    with launched("cpd"):
        model = trained()
        weight = model.first.weight
        mesh = weight.device_mesh
        assert (mesh.get_local_rank(), mesh.size()) == (rank, 4)
        assert mesh.get_local_rank("shard") == rank % 2

        total = squared_norm(model)
        dist.all_reduce(total, group=mesh.get_group("shard"))
        assert_close(total.item(), sum(p.grad.full_tensor().square().sum() for p in model.parameters()).item())
        dist.all_reduce(weight.grad.to_local().abs().max(), dist.ReduceOp.MAX)
        dist.all_reduce(weight.grad.to_local().isnan().any().float())

        dist.barrier()
        with torch.no_grad():
            before = weight.full_tensor()
            average = copy.deepcopy(weight.to_local())
            weight.to_local().mul_(3)
            average.lerp_(weight.to_local(), 0.5)
        average = DTensor.from_local(average, mesh, weight.placements, shape=weight.shape, stride=weight.stride())
        torch.save(average.full_tensor(), io.BytesIO())
        dcp.save({"average": average, "weight": weight}, checkpoint_id=folder)
        loaded = {"average": torch.empty(7, 5)}
        dcp.load(loaded, checkpoint_id=folder)
        assert_close(loaded["average"], 2 * before)

    with launched("cpd", shard_group_size="host"):
        model = trained()
        torch.save(model.first.weight.to_local(), io.BytesIO())
        assert weights(model).isfinite().all()


def test_other_uses_of_the_mesh_and_of_shards_work(ranks, tmp_path):
    ranks.run(use_shards, 4, (tmp_path,))


def zero_script(rank, stage, folder, options):
    import deepspeed
    from deepspeed.utils import groups

    with training.two_hosts(rank), launched("cpd", **options):
        for run in ("first", "resumed"):
            model = training.Model()
            optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
            engine, *_ = deepspeed.initialize(
                model=model, optimizer=optimizer, config=training.unchanged_settings(stage)
            )
            if run == "first":
                training.train(engine, rank, range(2))
                engine.save_checkpoint(folder)
            else:
                engine.load_checkpoint(folder)
            training.train(engine, rank, range(2, 4))
        engine.set_train_batch_size(80)
        assert engine.train_micro_batch_size_per_gpu() * engine.gradient_accumulation_steps() == 80 // 4
        of_ranks = {dist.get_rank(engine.data_parallel_group), groups._get_data_parallel_rank()}
        sizes = {engine.dp_world_size, groups._get_data_parallel_world_size()}
        return of_ranks, sizes, training.small.weights(engine)


@pytest.mark.parametrize("stage", [2, *(pytest.param(stage, marks=pytest.mark.long) for stage in (1, 3))])
def test_deepspeed_tells_the_script_its_place_among_all_ranks(deepspeed_ranks, tmp_path, stage):
    hidden = deepspeed_ranks.run(zero_script, 4, (stage, tmp_path / "hidden", {}))
    asked = deepspeed_ranks.run(zero_script, 4, (stage, tmp_path / "asked", {"shard_group_size": "host"}))
    for rank in range(4):
        assert hidden[rank][:2] == ({rank}, {4})
        assert asked[rank][:2] == ({rank % 2}, {2})
        assert torch.equal(hidden[rank][2], asked[rank][2])
