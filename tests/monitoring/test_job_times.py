"""The report's time to the first step, its time in saves, and its advice on them."""

import json
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from decent_opt.monitoring import job_times
from decent_opt.monitoring.job_times import note_full_state_dict, timed_save
from decent_opt.monitoring.process import process
from tests.helpers.reports import fresh_reports
from tests.monitoring.simulated import Simulated, lines


@pytest.fixture
def run() -> Iterator[Simulated]:
    with fresh_reports(), mock.patch.object(job_times, "time") as clock:
        run = Simulated()
        clock.monotonic = lambda: run.now
        with mock.patch.object(job_times, "_process_age", side_effect=lambda: 140 + run.now):
            run.train(2, compute=9, wait=1)
            yield run


@timed_save()
def save(run: Simulated, seconds: float) -> None:
    run.now += seconds


def test_the_summary_counts_nested_saves_once(run: Simulated, capsys, monkeypatch, tmp_path: Path) -> None:
    file = tmp_path / "metrics.jsonl"
    monkeypatch.setenv("DECENT_OPT_METRICS", str(file))
    with timed_save(count=0):
        run.now += 1
    with timed_save():
        save(run, 2)
    save(run, 4)
    run.report.finish()
    assert lines(capsys)[-1].endswith("ended 2.5 min after the process started\n  saving 2 checkpoints took 7 s")
    summary = json.loads(file.read_text("utf-8").splitlines()[-1])
    assert (summary["start_seconds"], summary["saves"], summary["save_seconds"]) == (150, 2, 7)


def test_saves_are_timed_after_one_has_failed(run: Simulated) -> None:
    with pytest.raises(PermissionError), timed_save():
        raise PermissionError
    save(run, 4)
    assert (process.saves, process.save_seconds) == (1, 4)


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("is_full", [False, True])
def test_costly_saves_get_advice_once(run: Simulated, capsys, is_sharded: bool, is_full: bool) -> None:
    run.report.is_sharded = is_sharded
    if is_full:
        note_full_state_dict()
    save(run, 30)  # short
    run.now += 3600
    save(run, 90)  # a small share
    save(run, 180)
    save(run, 180)
    (advice,) = (line for line in lines(capsys) if line.startswith("advice"))
    assert advice.startswith("advice: saving 3 checkpoints took 5.0 min; ")
    assert ("SHARDED_STATE_DICT" in advice) == (is_sharded and is_full)
