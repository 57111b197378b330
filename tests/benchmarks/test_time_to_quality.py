"""The benchmark of the quality at equal steps follows its protocol."""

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
from benchmarks.markdown import spread
from benchmarks.speed import ROOT
from benchmarks.time_to_quality import data, plan, protocol, report, runs
from benchmarks.time_to_quality.protocol import JOBS, RESULTS
from tests.recipes import launching

STORED = jsonl.read(RESULTS)


def curve(*values: float) -> jsonl.Row:
    return {"validation": [{"step": 10 * index, "loss": value} for index, value in enumerate(values, 1)]}


def made_up(run: plan.Run, folder: Path) -> jsonl.Row:
    """Return a row whose loss is lowest outside of the first grid."""
    best_lr = 4 * run.settings.accumulate * JOBS[run.job].first_lr
    loss = 1 + abs(math.log(run.lr / best_lr)) + abs(run.beta1 - 0.9) + run.seed / 10
    score = {"loss": loss, "accuracy": 1 / loss}
    return asdict(run) | {"validation": [{"step": run.steps} | score], "test": score, "bits": 1}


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


def test_a_seed_that_diverges_is_not_averaged_away() -> None:
    assert spread([1, 2, 6], ".0f") == "3 (1 to 6)"
    assert spread([1, math.nan, 6], ".0f") == "diverged"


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


def test_only_separate_ranges_of_several_seeds_differ() -> None:
    assert report.differ([1, 2], [3, 4]) and report.differ([3, 4], [1, 2])
    assert not report.differ([1, 3], [3, 4])
    assert not report.differ([1], [3, 4])


def test_stored_runs_are_complete_and_have_the_present_settings() -> None:
    assert not plan.missing(STORED)
    for row in STORED:
        assert row["fingerprint"] == plan.fingerprint(row["job"], row["method"])
        assert len(plan.select(STORED, **{name: row[name] for name in plan.Run.__annotations__})) == 1


def test_the_tables_show_the_stored_runs() -> None:
    assert RESULTS.with_suffix(".md").read_text("utf-8") == report.tables(STORED)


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
