"""Muon for the matrices and AdamW for the rest, on replicas that FSDP2 shards."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.tensor import distribute_tensor

from decent_opt import checkpoint
from decent_opt.errors import ConfigError
from decent_opt.integrations import ddp
from decent_opt.integrations.fsdp import decentralize
from decent_opt.testing import RankPool
from tests.helpers.torch_features import needs_muon
from tests.integrations.fsdp.small_fsdp import Net, loss_of, rows, sharded, whole
from tests.integrations.fsdp.tensor_parallel import Mlp, in_three_dimensions

pytestmark = needs_muon


def both(model: nn.Module, **of_muon: Any) -> list[torch.optim.Optimizer]:
    matrices, others = ([p for p in model.parameters() if p.dim() == dim] for dim in (2, 1))
    return [torch.optim.Muon(matrices, lr=0.02, **of_muon), torch.optim.AdamW(others, lr=0.01)]


def step_all(optimizers: list[Any]) -> None:
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()


def train(model: Any, optimizers: list[Any], data: int, steps: range) -> None:
    for step in steps:
        loss_of(model, rows(data, step)).backward()
        step_all(optimizers)


def assert_same(model: Any, reference_model: nn.Module) -> None:
    # Vectorised loops round their last elements otherwise; a step is about 1e-2.
    torch.testing.assert_close(
        whole(model), nn.utils.parameters_to_vector(reference_model.parameters()), rtol=0, atol=1e-6
    )


def beside_whole(rank: int, hybrid: bool, of_muon: dict[str, Any]) -> None:
    (model, mesh), reference_model, options = (
        sharded(hybrid=hybrid),
        Net(0),
        {"algorithm": "pd", "period": 2, "warmup_steps": 1, "timeout": 60},
    )
    bases = both(model, **of_muon), both(reference_model, **of_muon)
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(muon, 0.9) for muon, _ in bases]
    ours = decentralize(model, bases[0], mesh=mesh, **options)
    theirs = ddp.decentralize(reference_model, bases[1], process_group=mesh.get_group("replicate"), **options)
    for step in range(7):
        for net, optimizers, scheduler in zip((model, reference_model), (ours, theirs), schedulers, strict=True):
            train(net, optimizers, rank // 2, range(step, step + 1))
            scheduler.step()
        assert_same(model, reference_model)
    assert ours[-1].consensus_distance() > 1e-3
    ours[-1].close()
    theirs[-1].close()


@pytest.mark.parametrize(
    ("hybrid", "of_muon"), [(True, {}), (False, {"nesterov": False, "adjust_lr_fn": "match_rms_adamw"})]
)
def test_shards_train_as_whole_replicas(ranks: RankPool, hybrid: bool, of_muon: dict[str, Any]) -> None:
    ranks.run(beside_whole, 4, (hybrid, of_muon))


def cut_twice(rank: int) -> None:
    (model, mesh), reference_model = in_three_dimensions(hybrid=True), Mlp()
    muon, draw = (
        decentralize(model, both(model)[0], mesh=mesh, algorithm="pd", period=2),
        torch.Generator().manual_seed(rank // 4),
    )
    for cut, p in zip(model.parameters(), reference_model.parameters(), strict=True):
        p.grad = torch.randn(p.shape, generator=draw)
        cut.grad = distribute_tensor(p.grad, cut.device_mesh, cut.placements, src_data_rank=None)
    step_all([muon, both(reference_model)[0]])
    assert_same(model, reference_model)
    muon.close()


@pytest.mark.long
def test_tensor_parallel_shards_match_whole_replicas(ranks: RankPool) -> None:
    ranks.run(cut_twice, 8)


def resumed(rank: int, folder: Path) -> list[Tensor]:
    found, saved = [], 66  # rounds no longer wait after 64
    for resumes in (False, True):
        model, _ = sharded(seed=resumes, hybrid=True)
        optimizers = muon, adamw = decentralize(model, both(model), algorithm="onebit", timeout=60)
        train(model, optimizers, rank, range(0 if resumes else saved))
        call = checkpoint.load if resumes else checkpoint.save
        call(folder / "muon", model=model, optimizer=muon)
        call(folder / "adamw", optimizer=adamw)
        train(model, optimizers, rank, range(saved, saved + 4))
        assert adamw.rounds.config.algorithm == "onebit"
        found.append(whole(model))
        adamw.close()
    return found


def test_the_1_bit_sync_resumes_bit_exactly(ranks: RankPool, tmp_path: Path) -> None:
    for expected, found in ranks.run(resumed, 4, (tmp_path,)):
        assert torch.equal(found, expected)


def one_rank_recovers(rank: int) -> bool:
    model, _ = sharded(hybrid=True)
    muon, adamw = decentralize(model, both(model), algorithm="pd", period=2, timeout=60)
    muon.rounds.algorithm.recovery.is_recovering = lambda: rank == 0
    before = model.first.weight.to_local().clone()
    train(model, [muon, adamw], rank, range(1))
    adamw.close()
    return torch.equal(model.first.weight.to_local(), before)


def test_nobody_waits_for_a_rank_that_takes_no_step(ranks: RankPool) -> None:
    assert ranks.run(one_rank_recovers, 4) == [True, False, False, False]


def refused(rank: int) -> None:
    for wrong in ([], ["adamw"]):
        model, _ = sharded(hybrid=True)
        with pytest.raises(ConfigError, match=r"optimizer must be a nonempty list of plain torch optimizers .*, got"):
            decentralize(model, wrong if rank == 1 else both(model), algorithm="onebit")


def test_wrong_list_is_rejected_on_every_rank(ranks: RankPool) -> None:
    ranks.run(refused, 4)
