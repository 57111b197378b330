"""Training continues after workers are killed, including rank 0, which hosts torch's store."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from benchmarks.peer_loss import TIMEOUT, problem, rank_results, train
from decent_opt import ConfigError, Decentralized, LocalAdamW, checkpoint
from decent_opt.checkpoint.files import saved_ranks
from decent_opt.testing import RankFailed, RankPool, run_ranks, seeded


def undisturbed(folder: Path, workers: list[int], options: dict[str, Any]) -> float:
    """The loss of a run of these workers alone, with their data."""
    run = repr((workers, options))
    if run not in _undisturbed:
        folder.mkdir()
        arguments = (str(folder), {}, {"algorithm": "pd", "topology": "ring", **options}, workers)
        run_ranks(train, len(workers), "loopback", arguments, timeout=60)
        _undisturbed[run] = rank_results(str(folder), range(1))[0]["loss"]
    return _undisturbed[run]


_undisturbed: dict[str, float] = {}


def survive(folder: Path, n: int, deaths: dict[int, int], options: dict[str, Any]) -> list[dict[str, Any]]:
    folder.mkdir()
    options = {"algorithm": "pd", "topology": "ring", **options, "on_peer_loss": "continue"}
    with pytest.raises(RankFailed) as error:
        run_ranks(train, n, args=(str(folder), deaths, options), timeout=60, patience=60)
    assert sorted(error.value.reports) == sorted(deaths), error.value
    left = rank_results(str(folder), range(n))
    assert len(left) == n - len(deaths)
    for one in left:
        assert one["finite"] and one["size"] == n - len(deaths)
        assert one["longest"] < 2 * TIMEOUT
        assert one["loss"] == left[0]["loss"]  # after consensus_
    return left


CPD: dict[str, Any] = {"algorithm": "cpd-paper"}
OVERLAP: dict[str, Any] = {"overlap_steps": 1, "outer_momentum": 0.3}


@pytest.mark.parametrize(
    ("deaths", "options", "worse"),
    [
        ({0: 21}, {}, 0.02),
        pytest.param({2: 21}, CPD, 0.15, marks=pytest.mark.long),
        pytest.param({1: 21}, OVERLAP, 0.5, marks=pytest.mark.long),
        pytest.param({1: 5}, {"warmup_steps": 12}, 0.05, marks=pytest.mark.long),
        pytest.param({0: -21}, {}, 0.02, marks=pytest.mark.long),  # stopped, not dead
    ],
    ids=["rank 0", "cpd", "overlap", "warm-up", "stopped"],
)
def test_survivors_continue(deaths: dict[int, int], options: dict[str, Any], worse: float, tmp_path: Path) -> None:
    """Resetting the copies and the outer momentum costs some steps. The untrained model's loss is 3.4."""
    left = survive(tmp_path / "one dies", 4, deaths, options)
    workers = [rank for rank in range(4) if rank not in deaths]
    assert left[0]["loss"] < (1 + worse) * undisturbed(tmp_path / "fewer", workers, options)
    assert all("average" in one["kinds"] for one in left)


@pytest.mark.parametrize("step", [2, pytest.param(10, marks=pytest.mark.long)], ids=["while choosing", "afterward"])
def test_survivors_continue_with_an_automatic_period(step: int, tmp_path: Path) -> None:
    survive(tmp_path / "one dies", 4, {2: step}, {"algorithm": "cpd", "period": "auto"})


@pytest.mark.long
def test_two_consecutive_failures(tmp_path: Path) -> None:
    options = {"topology": "one-peer-exponential"}
    left = survive(tmp_path / "two die", 5, {0: 11, 3: 31}, options)
    assert left[0]["loss"] < 1.02 * undisturbed(tmp_path / "fewer", [1, 2, 4], options)


def interrupted(rank: int, folder: str) -> None:
    """Rank 1 dies between two rounds, later rank 3 while the others evaluate, and rank 4 when it has found the others.

    The ranks learn of the first death in different steps, and gradients are averaged at every second round.
    """
    with seeded(0):
        model = nn.Linear(8, 2)
    optimizer = LocalAdamW(
        model.parameters(),
        **{"model": model, "period": 2, "warmup_steps": 2, "second_moment": "refreshed", "refresh_every": 2},
        **{"topology": "ring", "timeout": TIMEOUT, "on_peer_loss": "continue"},
    )
    for step in range(30):
        if (rank, step) in ((1, 9), (3, 20)):
            os.kill(os.getpid(), signal.SIGKILL)
        if step == 20:
            if rank == 4:
                vars(optimizer.rounds.algorithm)["regroup"] = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
            with optimizer.averaged():
                pass
        x, _ = problem(rank, step)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    checkpoint.save(f"{folder}/saved", model=model, optimizer=optimizer)
    optimizer.consensus_()
    averages = sum(record.kind == "average" for record in optimizer.monitor.records)
    place = (optimizer.decent_step, optimizer.decent_round, *optimizer.place_among_survivors)
    Path(folder, f"{rank}.json").write_text(json.dumps((averages, place, model.weight.tolist())))


def save_after_unnoticed_death(rank: int, folder: str) -> None:
    model = nn.Linear(8, 2)
    optimizer = LocalAdamW(model.parameters(), model=model, warmup_steps=2, timeout=TIMEOUT, on_peer_loss="continue")
    optimizer.consensus_()
    if rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    checkpoint.save(folder, model=model, optimizer=optimizer)


@pytest.mark.long
def test_the_survivors_of_an_unnoticed_loss_save_a_complete_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(save_after_unnoticed_death, 3, args=(str(tmp_path),), timeout=60, patience=60)
    assert sorted(error.value.reports) == [0], error.value
    assert saved_ranks(tmp_path) == 2


@pytest.mark.long
def test_peer_loss_in_different_phases(tmp_path: Path) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(interrupted, 5, args=(str(tmp_path),), timeout=60, patience=60)
    assert sorted(error.value.reports) == [1, 3, 4], error.value
    (losses, first, weight), (others, second, same) = rank_results(str(tmp_path), range(5))
    assert losses == others == 2  # an exact average after each, the last two count as one
    assert first[:2] == second[:2] and (first[2:], second[2:]) == ([0, 2], [1, 2])
    assert weight == same
    assert saved_ranks(tmp_path / "saved") == 2  # as if there had never been more


def test_minority_stops(tmp_path: Path) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(train, 2, args=(str(tmp_path), {0: 11}, {"algorithm": "pd", "on_peer_loss": "continue"}), timeout=60)
    assert (
        "rank 1: only 1 of 2 ranks are reachable, which is not a majority. The others may continue."
        in error.value.reports[1]
    )


def refused(rank: int, options: dict[str, Any]) -> str:
    try:
        Decentralized(
            torch.optim.SGD(nn.Linear(2, 1).parameters(), lr=0.1), algorithm="pd", on_peer_loss="continue", **options
        )
    except ConfigError as error:
        return str(error)
    return ""


def test_unsupported_setup_raises(ranks: RankPool) -> None:
    assert all("requires workers that are processes" in text for text in run_ranks(refused, 2, "loopback", ({},)))
    weights = [[0.5, 0.5], [0.5, 0.5]]
    assert all("requires a named topology" in text for text in ranks.run(refused, 2, ({"topology": weights},)))
