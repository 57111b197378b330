"""A checkpoint of the workers' average alone: the size of a plain one, for any number of workers, on any machine."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from torch import Tensor

from decent_opt import checkpoint
from decent_opt.checkpoint.parts import save_together
from decent_opt.testing import RankFailed, run_ranks
from tests.checkpoint.training import made, moments, saved, train
from tests.helpers.training import flat

pytestmark = pytest.mark.timeout(60)


def loaded(rank: int, folders: list[str], more: int = 3) -> tuple[Tensor, Tensor, int, int]:
    model, optimizer = made()
    extra = checkpoint.load(folders[rank], model=model, optimizer=optimizer)
    found = flat(model), moments(optimizer), optimizer.decent_step, extra["of"]
    train(model, optimizer, rank, 5, 5 + more)
    assert flat(model).isfinite().all()
    return found


def size_of(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def test_average_has_plain_size_and_loads_at_any_world_size(tmp_path: Path) -> None:
    folder = str(tmp_path / "run")
    workers = run_ranks(saved, 4, "loopback", ([folder] * 4, False))
    plain = 3 * workers[0][0].nbytes  # parameters and both moments
    assert plain < size_of(tmp_path) < 1.05 * plain + 4 * 12_000  # what is no tensor, of each of four ranks
    for n in (4, 3, 1):
        for rank, (parameters, found, step, of) in enumerate(run_ranks(loaded, n, "loopback", ([folder] * n,))):
            torch.testing.assert_close(parameters, torch.stack([w[0] for w in workers]).mean(0), rtol=0, atol=1e-6)
            torch.testing.assert_close(found, torch.stack([w[1] for w in workers]).mean(0), rtol=0, atol=1e-6)
            assert (step, of) == (5, rank)


def test_machines_without_a_shared_folder_keep_what_their_ranks_need(tmp_path: Path) -> None:
    folders = [str(tmp_path / f"machine-{rank // 2}") for rank in range(4)]
    workers = run_ranks(saved, 4, "loopback", (folders, False))
    mean = torch.stack([worker[0] for worker in workers]).mean(0)
    shutil.rmtree(folders[0])  # a machine is lost, and another one takes its place
    for parameters, _, step, _ in run_ranks(loaded, 4, "loopback", (folders,)):
        torch.testing.assert_close(parameters, mean, rtol=0, atol=1e-6)
        assert step == 5
    for parameters, *_ in run_ranks(loaded, 2, "loopback", (folders[2:],)):
        torch.testing.assert_close(parameters, mean, rtol=0, atol=1e-6)


def test_ranks_find_their_state_on_any_machine(tmp_path: Path) -> None:
    folders = [str(tmp_path / f"machine-{rank // 2}") for rank in range(4)]
    workers = run_ranks(saved, 4, "loopback", (folders, True))
    for there, here in zip(workers, run_ranks(loaded, 4, "loopback", (folders[::-1],)), strict=True):
        assert torch.equal(there[0], here[0]) and torch.equal(there[1], here[1])
    mean = torch.stack([worker[0] for worker in workers]).mean(0)
    for parameters, *_ in run_ranks(loaded, 3, "loopback", (folders[1:],)):
        torch.testing.assert_close(parameters, mean, rtol=0, atol=1e-6)


def test_missing_part_is_named(tmp_path: Path) -> None:
    folders = [str(tmp_path / f"machine-{rank // 2}") for rank in range(4)]
    run_ranks(saved, 4, "loopback", (folders, True))
    shutil.rmtree(folders[0])
    with pytest.raises(RankFailed) as error:
        run_ranks(loaded, 4, "loopback", (folders,), timeout=20)
    for report in error.value.reports.values():
        assert "is not complete: ranks [0, 1] of 4 are missing" in report


def met(rank: int, folder: str, resumes: bool) -> tuple[Tensor, Tensor]:
    """All take their average and save it, as under a Trainer; then five more steps."""
    model, optimizer = made()
    if resumes:
        checkpoint.load(folder, model=model, optimizer=optimizer)
    else:
        train(model, optimizer, rank, 5)
        optimizer.consensus_()
        save_together(folder, model, optimizer, None, exact=True)
    start = flat(model)
    train(model, optimizer, rank, 5, 10)
    return start, flat(model)


def test_replicated_state_is_written_once(tmp_path: Path) -> None:
    went_on = run_ranks(met, 3, "loopback", (str(tmp_path), False))
    one = went_on[0][0].nbytes
    assert 7 * one < size_of(tmp_path) < 7 * one + 3 * 30_000  # the model, three times both moments, and no tensors
    for there, here in zip(went_on, run_ranks(met, 3, "loopback", (str(tmp_path), True)), strict=True):
        assert torch.equal(there[0], here[0]) and torch.equal(there[1], here[1])
