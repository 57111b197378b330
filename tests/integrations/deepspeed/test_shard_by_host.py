"""Unchanged DeepSpeed programs on two hosts of two ranks: their settings, pretrained weights and checkpoints."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt import ConfigError, DecentConfig
from decent_opt.integrations._internal.deepspeed.by_host import initialize_by_host, shard_by_host
from decent_opt.integrations._internal.deepspeed.global_settings import with_batch_per_rank
from decent_opt.integrations._internal.hugging_face.zero_loading import load_on_every_host
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.training import Model, train, two_hosts, unchanged_settings

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long
METHODS = {"allreduce": DecentConfig(algorithm="allreduce"), "onebit": DecentConfig(algorithm="onebit")}


def engine_of(method: str, stage: int, seed: int = 0) -> Any:
    model = Model(seed)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
    args = Namespace(deepspeed_config=unchanged_settings(stage))
    return initialize_by_host(METHODS[method], args, model, optimizer, training_data=list(range(40)))[0]


@pytest.mark.parametrize(
    ("given", "micro", "accumulation"),
    [({}, 10, 1), ({"train_micro_batch_size_per_gpu": 2}, 2, 5), ({"gradient_accumulation_steps": 2}, 5, 2)],
)
def test_train_batch_size_is_that_of_all_ranks(given: dict[str, int], micro: int, accumulation: int) -> None:
    found = with_batch_per_rank({"train_batch_size": 40, **given}, 4)
    assert found == {"train_micro_batch_size_per_gpu": micro, "gradient_accumulation_steps": accumulation}


@pytest.mark.parametrize("total", [10, 4, "auto", 0])
def test_batch_sizes_that_do_not_fit_together_are_rejected(total: object) -> None:
    with pytest.raises(ConfigError, match="train_batch_size must be"):
        with_batch_per_rank({"train_batch_size": total, "train_micro_batch_size_per_gpu": 2}, 4)


def resume_without_a_shared_folder(rank: int, method: str, stage: int, root: Path) -> dict[str, Any]:
    folder = root / f"host{rank // 2}"
    with two_hosts(rank):
        engine = engine_of(method, stage)
        samples = torch.cat(list(engine.training_dataloader)).tolist()
        train(engine, rank, range(2))
        engine.save_checkpoint(folder)
        train(engine, rank, range(2, 4))
        resumed = engine_of(method, stage, seed=1)
        resumed.load_checkpoint(folder)
        train(resumed, rank, range(2, 4))
        assert torch.equal(small.weights(engine), small.weights(resumed))
        assert list(folder.glob("global_step*")), "the Trainer looks for this folder"
        engine.module.forward = mock.Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory."))
        with pytest.raises(torch.OutOfMemoryError, match=r"(?s)^CUDA out of memory.*shard_group_size .* as 4"):
            engine(rank, 0)
    return {"samples": samples, "counted": engine.global_samples, "shards": engine.dp_world_size}


@pytest.mark.parametrize(
    ("method", "stage"),
    [("onebit", 2), *(pytest.param(*cell, marks=long) for cell in [("allreduce", 1), ("allreduce", 3), ("onebit", 3)])],
)
def test_an_unchanged_config_trains_and_resumes(
    deepspeed_ranks: RankPool, tmp_path: Path, method: str, stage: int
) -> None:
    found = deepspeed_ranks.run(resume_without_a_shared_folder, 4, (method, stage, tmp_path))
    assert sorted(sample for own in found for sample in own["samples"]) == list(range(40))
    assert [(own["counted"], own["shards"]) for own in found] == [(4 * 40, 2)] * 4


def fine_tune_head(rank: int, method: str, folder: Path) -> dict[str, Any]:
    import deepspeed
    from transformers import AutoModelForCausalLM
    from transformers.integrations import HfDeepSpeedConfig

    settings = unchanged_settings(3)
    with two_hosts(rank) as broadcasts:
        shard_by_host(DecentConfig)
        load_on_every_host()
        active = HfDeepSpeedConfig(settings)  # transformers keeps only a weak reference
        model = AutoModelForCausalLM.from_pretrained(folder)
        reference = AutoModelForCausalLM.from_pretrained(folder)
        torch.manual_seed(0)
        new = AutoModelForCausalLM.from_config(model.config)
        del active
        initialize_by_host(METHODS[method], model=reference, config=settings)
        initialize_by_host(METHODS[method], model=new, config=settings)
        model.requires_grad_(False).model.norm.requires_grad_(True)
        optimizer = torch.optim.AdamW(model.model.norm.parameters())
        engine, *_ = initialize_by_host(METHODS[method], model=model, optimizer=optimizer, config=settings)
        broadcast = sum(broadcasts)
        with deepspeed.zero.GatheredParameters(reference.lm_head.weight, modifier_rank=0), torch.no_grad():
            if rank == 0:  # as TRL updates a reference model
                reference.lm_head.weight.fill_(7)
        assert reference.lm_head.weight.ds_tensor[:-1].eq(7).all()
        return {
            "broadcast": broadcast,
            "shard": model.lm_head.weight.ds_tensor.numel(),
            "weights": engine._zero3_consolidated_16bit_state_dict(),
        }


@pytest.mark.parametrize("method", ["allreduce", pytest.param("onebit", marks=long)])
def test_each_host_loads_pretrained_weights_itself(deepspeed_ranks: RankPool, tmp_path: Path, method: str) -> None:
    transformers = pytest.importorskip("transformers", minversion="5")
    sizes = {"vocab_size": 65, "hidden_size": 15, "intermediate_size": 33, "head_dim": 4}  # odd, so shards are padded
    torch.manual_seed(0)
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, num_attention_heads=3, **sizes))
    base.save_pretrained(tmp_path)
    found = deepspeed_ranks.run(fine_tune_head, 4, (method, tmp_path))
    assert [own["shard"] for own in found] == [(65 * 15 + 1) // 2] * 4
    assert max(own["broadcast"] for own in found) == 0
    assert [own["weights"] is not None for own in found] == [True, False, True, False]
    for own in found[::2]:
        torch.testing.assert_close(dict(own["weights"]), dict(base.state_dict()), rtol=0, atol=0)


def one_host_and_plain(rank: int, method: str) -> tuple[Tensor, Tensor]:
    import deepspeed

    results = []
    for by_host in (False, True):
        small.ready()
        model = Model()
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
        given = {"model": model, "optimizer": optimizer, "config": unchanged_settings(2)}
        engine, *_ = initialize_by_host(METHODS[method], **given) if by_host else deepspeed.initialize(**given)
        train(engine, rank, range(2))
        results.append(small.weights(engine))
    assert dist.get_world_size() == engine.dp_world_size
    return results[0], results[1]


@long
@pytest.mark.parametrize("method", METHODS)
def test_one_host_matches_plain_training(deepspeed_ranks: RankPool, method: str) -> None:
    for plain, ours in deepspeed_ranks.run(one_host_and_plain, 2, (method,)):
        assert torch.equal(plain, ours)
