"""FSDP2 and DeepSpeed scripts under the launcher's patches, on two hosts of two ranks.

The patches cannot be undone, so all tests run in this module's own pool.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from decent_opt import ConfigError
from decent_opt._patching import after_import
from decent_opt.errors import Disagreement
from decent_opt.integrations.deepspeed import initialize
from decent_opt.integrations.fsdp import decentralize
from decent_opt.integrations.fsdp_blocks import ShardedBlocks
from decent_opt.launcher.deepspeed_scripts import patch_deepspeed
from decent_opt.launcher.fsdp_scripts import patch_fully_shard
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.training import Model, train, two_hosts, unchanged_settings

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long
CLIP = 0.05
BY_HOST = '{"shard_group_size": "host"}'


def configured(options: str) -> Any:
    return mock.patch.dict(os.environ, DECENT_OPT_CONFIG=options)


def flat(model: nn.Module) -> Tensor:
    return torch.cat([p.full_tensor().detach().flatten() for p in model.parameters()])


def fsdp_script(rank: int, steps: range, load: Path | None = None, save: Path | None = None, **options: Any) -> Any:
    """A plain FSDP2 script with an evaluation, gradient accumulation, clipping and checkpoints."""
    model = Model(seed=0 if load is None else rank)
    fsdp.fully_shard(model.hidden, **options)
    fsdp.fully_shard(model, **options)
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=1.0, momentum=0.5)
    if load is not None:
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
        dcp.load(state, checkpoint_id=load)
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    with torch.no_grad():
        model(rank, 99)
    for step in steps:
        for micro in range(2):
            model.set_requires_gradient_sync(micro == 1)
            model(rank, 2 * step + micro).backward()
        assert torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP).full_tensor() > CLIP
        optimizer.step()
        optimizer.zero_grad()
        if save is not None and step == 0:
            saved = get_state_dict(model, optimizer)
            dcp.save(dict(zip(("model", "optimizer"), saved, strict=True)), checkpoint_id=save)
    return model


def with_and_without_the_launcher(rank: int, folder: Path, options: str) -> dict[str, Any]:
    with two_hosts(rank) as broadcasts, configured(options):
        after_import("torch.distributed.fsdp", patch_fully_shard)
        with mock.patch.object(fsdp, "fully_shard", fsdp.fully_shard.__wrapped__):
            plain = fsdp_script(rank, range(2), mesh=init_device_mesh("cpu", (4,)))
        model = fsdp_script(rank, range(2), save=folder)
        mesh = init_device_mesh("cpu", (4,))
        resumed = fsdp_script(rank, range(1, 2), load=folder, mesh=mesh, reshard_after_forward=4)
    assert not broadcasts
    return {
        "plain": flat(plain),
        "ours": flat(model),
        "resumed": flat(resumed),
        "shard": model.hidden.weight.to_local().detach(),
    }


@pytest.mark.parametrize(("options", "rows"), [("{}", [19, 19, 19, 18]), (BY_HOST, [38, 37, 38, 37])])
def test_an_fsdp_script_is_quantized(deepspeed_ranks: RankPool, tmp_path: Path, options: str, rows: list[int]) -> None:
    found = deepspeed_ranks.run(with_and_without_the_launcher, 4, (tmp_path, options))
    assert [len(own["shard"]) for own in found] == rows
    plain = found[0]["plain"]
    ours = found[0]["ours"]
    assert all(torch.equal(own[name], ours) for own in found for name in ("ours", "resumed"))
    moved = plain - nn.utils.parameters_to_vector(Model().parameters())
    # The quantizer's relative error is 0.1. The gradient of one host alone would be off by more than 0.5.
    assert 0.001 < (ours - plain).norm() / moved.norm() < 0.2


def other_methods(rank: int) -> None:
    with two_hosts(rank):
        after_import("torch.distributed.fsdp", patch_fully_shard)
        model = fsdp.fully_shard(Model())
        with pytest.raises(ConfigError, match="builds that mesh if its --config names"):
            decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm="pd", period=8)
        with configured("pd"):
            model = fsdp.fully_shard(Model())
        optimizer = decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm="pd", period=8)
        model(rank, 0).backward()
        optimizer.step()
        assert optimizer.consensus_distance() > 0  # the script's own choice stands


@long
def test_an_fsdp_script_may_call_decentralize_itself(deepspeed_ranks: RankPool) -> None:
    deepspeed_ranks.run(other_methods, 4)


def mix_unlike_shards(rank: int) -> None:
    names = ("replicate", "shard")
    rows = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=names)
    crossed = DeviceMesh("cpu", [[0, 1], [3, 2]], mesh_dim_names=names)  # pairs the first shard with the second
    for start in (
        lambda model: decentralize(
            model, torch.optim.SGD(model.parameters(), lr=0.1), mesh=crossed, algorithm="pd", period=2
        ),
        lambda model: ShardedBlocks(model, crossed, tau=0.5),
    ):
        with pytest.raises(Disagreement, match="slice of weight"):
            start(fsdp.fully_shard(nn.Linear(4, 4), mesh=rows["shard"]))


def test_local_steps_and_blocks_verify_the_slices(deepspeed_ranks: RankPool) -> None:
    deepspeed_ranks.run(mix_unlike_shards, 4)


def deepspeed_script(
    rank: int, stage: int, steps: range, load: Path | None = None, save: Path | None = None, asks: bool = False
) -> Any:
    import deepspeed

    small.ready()
    settings = unchanged_settings(stage) | {"gradient_clipping": CLIP}
    with deepspeed.zero.Init(config_dict_or_path=settings, enabled=stage == 3):
        model = Model(seed=rank)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
    if asks:
        engine, *_ = initialize(model=model, optimizer=optimizer, config=settings | {"decent_opt": {}})
    else:
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=settings)
    if load is not None:
        engine.load_checkpoint(load)
    for step in steps:
        train(engine, rank, range(step, step + 1))
        if save is not None and step == 0:
            engine.save_checkpoint(save)
    if asks:
        engine.consensus_()
    return engine


def save_and_resume(rank: int, stage: int, options: str, folder: Path) -> dict[str, Any]:
    asks = options != "{}"
    with two_hosts(rank):
        after_import("deepspeed", patch_deepspeed)
        with configured(options):
            engine = deepspeed_script(rank, stage, range(3), save=folder, asks=asks)
        needs_replicas = stage > 0 and asks
        if needs_replicas:
            with pytest.raises(ConfigError, match="shard_group_size=2"):
                deepspeed_script(rank, stage, range(0), load=folder, asks=asks)
        with configured(BY_HOST if needs_replicas else "{}"):
            resumed = deepspeed_script(rank, stage, range(1, 3), load=folder, asks=asks)
    return {
        "weights": small.weights(engine),
        "resumed": small.weights(resumed),
        "layout": (resumed.dp_world_size, resumed.train_batch_size(), resumed.decent.config.algorithm),
    }


@pytest.mark.parametrize(
    ("stage", "options", "algorithm"),
    [
        (2, "onebit", "onebit"),
        pytest.param(3, "{}", "allreduce", marks=long),
        pytest.param(0, "{}", "allreduce", marks=long),
        pytest.param(0, '{"algorithm": "pd", "period": 2}', "pd", marks=long),
    ],
)
def test_a_deepspeed_script_resumes_with_the_saved_method(
    deepspeed_ranks: RankPool, tmp_path: Path, stage: int, options: str, algorithm: str
) -> None:
    found = deepspeed_ranks.run(save_and_resume, 4, (stage, options, tmp_path))
    assert [own["layout"] for own in found] == [(2 if options == "onebit" else 4, 40, algorithm)] * 4
    assert all(torch.equal(own[name], found[0]["weights"]) for own in found for name in ("weights", "resumed"))


def second_engine(rank: int) -> Tensor:
    with two_hosts(rank):
        after_import("deepspeed", patch_deepspeed)
        with configured(BY_HOST):
            deepspeed_script(rank, 2, range(0))
        with mock.patch.object(small, "ready"):  # which would reset DeepSpeed's global groups
            return small.weights(deepspeed_script(rank, 2, range(1)))


def test_an_engine_that_inherits_shard_groups_is_synchronized(deepspeed_ranks: RankPool) -> None:
    first, *others = deepspeed_ranks.run(second_engine, 4)
    assert all(torch.equal(other, first) for other in others)
