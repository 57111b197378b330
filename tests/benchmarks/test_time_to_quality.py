"""The benchmark of the time to a target quality follows its protocol."""

from __future__ import annotations

import math
import re
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
import torch

from benchmarks import jsonl
from benchmarks.cluster import why_not
from benchmarks.speed import ROOT
from benchmarks.studies import blocks, fine_tuning, fitted, time_to_quality
from benchmarks.time_to_quality import data, plan, protocol, report, runs
from benchmarks.time_to_quality.protocol import JOBS, RESULTS
from decent_opt.theory.evidence import studies
from tests.recipes import launching

STORED = jsonl.read(RESULTS)


def curve(*values: float, metric: str = "loss") -> jsonl.Row:
    return {"validation": [{"step": 10 * index, "loss": 1.0, metric: value} for index, value in enumerate(values, 1)]}


def made_up(run: plan.Run, folder: Path) -> jsonl.Row:
    """Return a row whose loss is lowest outside of the first grid. `cpd` misses the target."""
    best_lr = 4 * run.settings.accumulate * JOBS[run.job].first_lr
    loss = 1 + abs(math.log(run.lr / best_lr)) + abs(run.beta1 - 0.9) + (run.method == "cpd") + run.seed / 10
    score = {"loss": loss, "accuracy": 1 / loss}
    times = {"clock": list(range(run.steps + 1)), "finish_seconds": 0, "other_load": 0}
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


def test_only_separate_ranges_of_several_seeds_differ() -> None:
    assert report.differ([1, 2], [3, 4]) and report.differ([3, 4], [1, 2])
    assert not report.differ([1, 3], [3, 4])
    assert not report.differ([1], [3, 4])


def test_stored_runs_are_complete_and_have_the_present_settings() -> None:
    assert not plan.missing(STORED)
    for row in STORED:
        assert row["fingerprint"] == plan.fingerprint(row["job"], row["method"])
        assert len(plan.select(STORED, **{name: row[name] for name in plan.Run.__annotations__})) == 1


def test_the_tables_and_the_readmes_chart_show_the_stored_runs(tmp_path: Path) -> None:
    assert RESULTS.with_suffix(".md").read_text("utf-8") == report.tables(STORED)
    chart = RESULTS.with_suffix(".svg")
    report.draw(STORED, tmp_path / chart.name)
    assert chart.read_text("utf-8") == (tmp_path / chart.name).read_text("utf-8")
    assert f"]({chart.relative_to(ROOT).as_posix()})" in (ROOT / "README.md").read_text("utf-8")


def test_the_planner_has_the_stored_losses() -> None:
    known = {study for study in studies() if study.source == RESULTS.name}
    found = fitted([*fine_tuning(), *blocks(), *time_to_quality()])  # The first two calibrate the conversion to steps.
    assert known and known == {study for study in found if study.source == RESULTS.name}


def test_no_timed_run_is_faster_than_its_bytes_allow() -> None:
    for row in plan.select(STORED, kind="time"):
        accumulate = protocol.methods_of(JOBS[row["job"]])[row["method"]].accumulate
        bits = row["bits"] * row["parameters"] * accumulate * len(row["clock"][3:])
        assert row["clock"][-1] - row["clock"][2] > bits / (row["mbit"] * 1e6), row["method"]


def test_times_are_not_added_to_those_of_another_cpu(tmp_path: Path) -> None:
    for row in STORED:
        if row["kind"] != "check":
            jsonl.append(tmp_path / "runs.jsonl", row | {"cpu": "another"})
    with pytest.raises(SystemExit, match="one kind of CPU"):
        runs.measure_missing(tmp_path / "runs.jsonl", lambda run: run.kind == "check", tmp_path)


@pytest.mark.long
def test_forked_ranks_train_with_their_method_on_their_own_hosts(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    # A process has only one fork server, and that of the tests has other settings.
    command = ["-m", "benchmarks.time_to_quality", "smoke", "--jobs", "scratch", "--methods", "plain", "allreduce"]
    printed = launching.run(["env", "--chdir", str(ROOT), sys.executable, *command], tmp_path)
    plain, quantized = map(float, re.findall(r"'bits': ([\d.]+)", printed))
    # Headers, scales and uncompressed vectors add to the 16 and the 4 bits.
    assert 16 <= plain < 18
    assert 4 <= quantized < 6
