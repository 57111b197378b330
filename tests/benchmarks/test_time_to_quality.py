"""The benchmark of the time to a target quality follows its protocol. All runs in these tests are made up."""

from __future__ import annotations

import math
from dataclasses import asdict
from pathlib import Path

import pytest
import torch

from benchmarks import jsonl
from benchmarks.time_to_quality import data, plan, protocol, report, runs
from benchmarks.time_to_quality.protocol import JOBS


def curve(*values: float, metric: str = "loss") -> jsonl.Row:
    return {"validation": [{"step": 10 * index, "loss": 1.0, metric: value} for index, value in enumerate(values, 1)]}


def made_up(run: plan.Run, folder: Path) -> jsonl.Row:
    """Return a row whose loss is lowest outside of the first grid. `cpd` misses the target."""
    best_lr = 4 * run.settings.accumulate * JOBS[run.job].first_lr
    loss = 1 + abs(math.log(run.lr / best_lr)) + abs(run.beta1 - 0.9) + (run.method == "cpd") + run.seed / 10
    score = {"loss": loss, "accuracy": 1 / loss}
    times = {"clock": list(range(run.steps + 1)), "finish_seconds": 0, "launch_seconds": 1, "other_load": 0}
    return asdict(run) | times | {"validation": [{"step": run.steps} | score], "test": score, "bits": 1}


def test_only_the_final_validation_score_selects() -> None:
    diverged = curve(1, math.nan) | {"lr": 1}
    best_on_test = curve(1, 3) | {"test": {"loss": 0}}
    best = curve(9, 2) | {"test": {"loss": 9}}
    assert protocol.best_trial([diverged, best_on_test, best]) is best


def test_splits_share_no_input() -> None:
    train = torch.tensor([[token, 0] for token in range(10)])
    held_out = torch.tensor([[token, label] for token in range(5, 30) for label in (1, 2)])
    splits = data.split(train, held_out, validation_size=8)
    assert [len(part) for part in splits.values()] == [10, 8, 12]
    assert sorted(torch.cat(list(splits.values()))[:, 0].tolist()) == list(range(30))


@pytest.mark.parametrize("hosts, accumulate", [(1, 1), (4, 4)])
def test_rivals_see_the_same_examples(hosts: int, accumulate: int) -> None:
    train = torch.arange(1000).unsqueeze(1)
    plain = data.batches_of(JOBS["classify"], train, 0, 4, 1)
    assert torch.equal(data.batches_of(JOBS["classify"], train, 0, hosts, accumulate).flatten(), plain.flatten())


def test_a_run_must_stay_at_the_target() -> None:
    assert protocol.steps_to_target(curve(2.0, 2.03, 2.01, 2.0), curve(2.0)) == 30
    assert protocol.steps_to_target(curve(2.0, 2.03), curve(2.0)) is None
    assert protocol.steps_to_target(curve(2.0, math.nan), curve(2.0)) is None
    assert protocol.steps_to_target(curve(0.939, 0.94, metric="accuracy"), curve(0.95, metric="accuracy")) == 20


def test_the_time_counts_the_start_and_the_finish_once() -> None:
    timed = {"clock": [5, *range(15, 55, 2)], "finish_seconds": 3}
    assert protocol.seconds_until(1, timed) == 5 + 10 + 3
    assert protocol.seconds_until(100, timed) == 5 + 10 + 99 * 2 + 3


def test_a_seed_that_misses_the_target_is_not_averaged_away() -> None:
    assert report.spread([1, 2, 6], ".0f") == "3 (1 to 6)"
    assert report.spread([1, None, 6], ".0f") == "not reached in 1 of 3"


def test_runs_resume_until_the_report_is_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "measure", made_up)
    output = tmp_path / "runs.jsonl"
    while ready := [run for run in plan.missing(jsonl.read(output)) if run.lr and (run.method, run.seed) != ("cpd", 2)]:
        for run in ready:
            jsonl.append(output, made_up(run, tmp_path))
    assert "2 of 3, partial" in report.tables(jsonl.read(output))

    runs.measure_missing(output, lambda run: True, tmp_path)
    rows = jsonl.read(output)
    assert not plan.missing(rows)
    assert len(rows) == len(set(map(str, rows)))
    assert plan.tuned(rows, "scratch", "sparse") == (4 * JOBS["scratch"].first_lr, 0.9)
    assert plan.tuned(rows, "scratch", "accumulate") == (16 * JOBS["scratch"].first_lr, 0.9)
    assert "partial" not in report.tables(rows)
    assert "off by +0.0%" in report.tables(rows)
    report.draw(rows, tmp_path / "chart.svg")
    assert "not reached in 3 of 3" in (tmp_path / "chart.svg").read_text("utf-8")
