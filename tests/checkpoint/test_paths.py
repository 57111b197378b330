"""Hosts may load copies of a checkpoint from different paths, but all copies must come from the same save."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized, checkpoint
from decent_opt.testing import RankFailed, run_ranks, seeded

pytestmark = pytest.mark.timeout(60)


def made() -> tuple[nn.Module, Decentralized]:
    with seeded(0):
        model = nn.Linear(4, 2)
    return model, Decentralized(torch.optim.SGD(model.parameters(), lr=0.1), model=model, algorithm="pd", period=3)


def saved(rank: int, folder: str, steps: int) -> Tensor:
    model, optimizer = made()
    for _ in range(steps):
        model(torch.full((1, 4), float(rank + 1))).sum().backward()
        optimizer.step()
    checkpoint.save(folder, model=model, optimizer=optimizer)
    return model.weight.detach().clone()


def loaded(rank: int, folders: list[str]) -> Tensor:
    model, optimizer = made()
    checkpoint.load(folders[rank], model=model, optimizer=optimizer)
    return model.weight.detach().clone()


def test_each_machine_loads_from_a_path_of_its_own(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    weights = run_ranks(saved, 4, "loopback", (str(folder), 4))
    copy = shutil.copytree(folder, tmp_path / "home of another user" / "run")
    (tmp_path / "link").symlink_to(copy)
    paths = [f"{folder}/", str(copy), os.path.relpath(copy), str(tmp_path / "link")]
    for here, there in zip(run_ranks(loaded, 4, "loopback", (paths,)), weights, strict=True):
        assert torch.equal(here, there)
    assert not torch.equal(weights[0], weights[1])


@pytest.mark.parametrize("steps", [4, 5])
def test_another_checkpoint_on_one_machine_is_rejected_on_all(steps: int, tmp_path: Path) -> None:
    run_ranks(saved, 2, "loopback", (str(tmp_path / "one"), 4))
    run_ranks(saved, 2, "loopback", (str(tmp_path / "other"), steps))  # another run, which may have come as far
    with pytest.raises(RankFailed) as error:
        run_ranks(loaded, 2, "loopback", ([str(tmp_path / "one"), str(tmp_path / "other")],), timeout=20)
    reports = [error.value.reports[rank].strip().splitlines()[-1] for rank in range(2)]
    assert all("The checkpoint must be the same on all ranks, got identity " in report for report in reports)
