"""Unmodified FSDP2 scripts with local steps, on two hosts of two ranks."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.testing import assert_close

from decent_opt import ConfigError
from decent_opt._patching import revert_patches
from decent_opt.integrations._internal.launcher.install import apply_patches
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.integrations.fsdp import decentralize
from decent_opt.testing import RankPool
from tests.helpers.torch_features import MUON
from tests.integrations.fsdp.small_fsdp import Net, loss_of, rows, whole

pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long
PD = {"algorithm": "pd", "period": 3}
CPD = {"algorithm": "cpd-paper", "period": 2}
ONEBIT = {"algorithm": "onebit"}


@pytest.fixture(scope="module")
def ranks() -> Iterator[RankPool]:
    """Yield a pool for this module, because meshes leak process groups."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


@contextmanager
def launched(rank: int, options: dict[str, Any]) -> Iterator[None]:
    host = {"GROUP_RANK": str(rank // 2), "LOCAL_RANK": str(rank % 2)}
    with mock.patch.dict(os.environ, host, DECENT_OPT_CONFIG=json.dumps(options)):
        apply_patches()
        yield
        dist.barrier()
        if script.rendezvous is not None:
            script.rendezvous.close()
        revert_patches()


def build(seed: int = 0) -> tuple[Net, Any]:
    model = Net(seed)
    for module in (model.first, model):
        fsdp.fully_shard(module)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def train(model: Net, optimizer: Any, steps: range, scheduler: Any = None) -> list[Tensor]:
    clip = getattr(optimizer, "clip_grad_norm_", nn.utils.clip_grad_norm_)
    norms = []
    for step in steps:
        loss_of(model, rows(dist.get_rank(), step)).backward()
        norms.append(clip(model.parameters(), 0.1))
        optimizer.step()
        optimizer.zero_grad()
        if scheduler is not None:
            scheduler.step()
    return norms


def mean_of_replicas(own: Tensor) -> Tensor:
    mean = own / dist.get_world_size()
    dist.all_reduce(mean)
    assert not torch.allclose(mean, own)
    return mean


def both_ways(rank: int, options: dict[str, Any]) -> list[float]:
    with launched(rank, options):
        reference, optimizer = build(rank // 2)
        optimizer = decentralize(reference, optimizer)
        train(reference, optimizer, range(5), torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8))
        model, plain = build(rank // 2)
        keys = {*plain.param_groups[0], "initial_lr"}
        hooked = []
        plain.register_step_post_hook(lambda stepped, *_: hooked.append(stepped))
        with torch.no_grad():
            model(rows(rank, 99))
        norms = train(model, plain, range(5), torch.optim.lr_scheduler.ExponentialLR(plain, 0.8))
        assert_close(whole(model), whole(reference))
        optimizer.consensus_()
        saved = model.state_dict()["last.weight"].full_tensor()
        assert_close(saved, reference.last.weight.full_tensor())
        assert hooked == [plain] * 5
        assert plain.state_dict()["param_groups"][0].keys() == keys
        return [norm.full_tensor().item() for norm in norms]


@pytest.mark.parametrize("options", [ONEBIT, pytest.param(CPD, marks=long), pytest.param(PD, marks=long)])
def test_the_launcher_matches_decentralize(ranks: RankPool, options: dict[str, Any]) -> None:
    norms = ranks.run(both_ways, 4, (options,))
    assert norms == [norms[0]] * 4


def moments(optimizer: Any) -> Tensor:
    entries = [optimizer.state[p] for p in optimizer.param_groups[0]["params"]]
    return torch.cat([own[key].full_tensor().flatten() for own in entries for key in ("exp_avg", "exp_avg_sq")])


def save(model: Net, optimizer: Any, way: str, folder: Path) -> None:
    if way == "per rank":
        torch.save((model.state_dict(), optimizer.state_dict()), folder / f"{dist.get_rank()}.pt")
    elif way == "full":
        state = get_state_dict(model, optimizer, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
        if dist.get_rank() == 0:
            torch.save(state, folder / "full.pt")
    else:
        weights, state = get_state_dict(model, optimizer)
        dcp.save({"model": weights, "optimizer": state}, checkpoint_id=folder)


def load(model: Net, optimizer: Any, way: str, folder: Path) -> None:
    if way == "per rank":
        weights, state = torch.load(folder / f"{dist.get_rank()}.pt", weights_only=False)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        return
    if way == "full":
        weights, state = torch.load(folder / "full.pt")
    else:
        weights, state = get_state_dict(model, optimizer)
        dcp.load({"model": weights, "optimizer": state}, checkpoint_id=folder)
    options = StateDictOptions(full_state_dict=way == "full")
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=state, options=options)


def first_run(rank: int, options: dict[str, Any], way: str, folder: Path) -> list[Tensor]:
    with launched(rank, options):
        model, optimizer = build()
        train(model, optimizer, range(4))
        expected = [mean_of_replicas(whole(model)), mean_of_replicas(moments(optimizer))]
        save(model, optimizer, way, folder)
        if options == ONEBIT:  # Its average includes the round in flight.
            expected = [whole(model), moments(optimizer)]
        train(model, optimizer, range(4, 8))
        expected.append(whole(model))
        load(model, optimizer, way, folder)  # a rollback
        assert_close([whole(model), moments(optimizer)], expected[:2])
        train(model, optimizer, range(4, 6))
        assert optimizer.state[model.last.weight]["step"] == 6
        return expected


def resumed_run(rank: int, options: dict[str, Any], way: str, folder: Path) -> list[Tensor]:
    with launched(rank, options):
        model, optimizer = build(seed=1 + rank)
        load(model, optimizer, way, folder)
        loaded = [whole(model), moments(optimizer)]
        train(model, optimizer, range(4, 8))
        return [*loaded, whole(model)]


@long
@pytest.mark.parametrize(
    ("options", "way"), [(CPD, "dcp"), (PD | {"shard_group_size": 2}, "full"), (ONEBIT, "per rank")]
)
def test_new_processes_resume_from_the_average(
    ranks: RankPool, tmp_path: Path, options: dict[str, Any], way: str
) -> None:
    expected = ranks.run(first_run, 4, (options, way, tmp_path))
    with RankPool(timeout=100, patience=5) as others:
        found = others.run(resumed_run, 4, (options, way, tmp_path))
    assert_close([own[:2] for own in found], [expected[0][:2]] * 4)
    if options == CPD:  # It was saved at the end of a period, so its rounds follow the same steps.
        assert_close(found, expected)
    for (start, _, continued), (*_, resumed) in zip(expected, found, strict=True):
        assert (resumed - continued).norm() < 0.7 * (continued - start).norm()


def other_saves(rank: int, folder: Path) -> None:
    with launched(rank, PD | {"period": 100}):
        model, optimizer = build()
        follower, _ = build()
        early = model.state_dict()
        train(model, optimizer, range(1))
        with torch.no_grad():
            for average, parameter in zip(follower.parameters(), model.parameters(), strict=True):
                average.lerp_(parameter, 0.5)
        expected = [mean_of_replicas(whole(one)) for one in (model, follower)]
        dcp.save(early, checkpoint_id=folder)
        assert_close(whole(model), expected[0])
        follower.state_dict()
        assert_close(whole(follower), expected[1])

        train(model, optimizer, range(1, 2))
        mean = mean_of_replicas(whole(model))
        if rank == 0:
            model.first.state_dict()
        dist.barrier()
        assert_close(whole(model), mean)

        train(model, optimizer, range(2, 3))
        with torch.no_grad():
            model.last.weight.mul_(2)  # like weights that are swapped in
        mean = mean_of_replicas(whole(model))
        model.state_dict()
        assert_close(whole(model), mean)


def saves_after_an_edit(rank: int, folder: Path) -> None:
    with launched(rank, PD | {"period": 100}):
        model, optimizer = build()
        train(model, optimizer, range(1))
        with torch.no_grad():
            model.first.weight.mul_(0.5)
        expected = mean_of_replicas(whole(model))
        dcp.state_dict_saver.save({"model": dict(model.named_parameters())}, checkpoint_id=folder)
        assert_close(whole(model), expected)


def test_weights_that_the_script_has_edited_are_saved_as_their_average(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(saves_after_an_edit, 4, (tmp_path,))


def test_other_ways_to_save_see_the_average(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(other_saves, 4, (tmp_path,))


def growing_optimizer(rank: int, kind: Any) -> None:
    with launched(rank, PD | {"period": 2}):
        model = build()[0]
        optimizer = kind([model.first.weight], lr=0.01)
        train(model, optimizer, range(1))
        get_state_dict(model, optimizer)  # It steps an optimizer without state, which must not count.
        before = model.second.weight.full_tensor()
        optimizer.add_param_group({"params": [model.second.weight]})
        train(model, optimizer, range(1, 2), torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8))
        assert not torch.equal(model.second.weight.full_tensor(), before)
        after_round = whole(model)
        dist.barrier()
        assert_close(whole(model), after_round)  # A round of two replicas is their average.


@long
@pytest.mark.parametrize("kind", [torch.optim.SGD, MUON])
def test_rounds_include_a_new_parameter_group(ranks: RankPool, kind: Any) -> None:
    ranks.run(growing_optimizer, 4, (kind,))


def unsupported_steps(rank: int) -> None:
    with launched(rank, PD):
        model, optimizer = build()
        early_step = optimizer.step
        scaler = torch.amp.GradScaler("cpu")
        scaler.scale(loss_of(model, rows(rank, 0))).backward()
        with pytest.raises(ConfigError, match="got a reference"):
            early_step()
        with pytest.raises(ConfigError, match="GradScaler is not supported"):
            scaler.step(optimizer)
        model, optimizer = build()
        optimizer = torch.optim.Adafactor(model.parameters())
        with pytest.raises(ConfigError, match="needs whole parameters"):
            model(rows(rank, 0))


@long
def test_unsupported_steps_raise_on_every_rank(ranks: RankPool) -> None:
    ranks.run(unsupported_steps, 4)
