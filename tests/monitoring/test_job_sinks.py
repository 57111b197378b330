"""`--metrics` and `--tensorboard`: what they write, on which rank, and what happens if they cannot."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt.monitoring import Monitor, RoundRecord, job_sinks, report
from decent_opt.monitoring.job_sinks import write_event
from tests.helpers.reports import fresh_reports
from tests.monitoring.simulated import NETWORK, Simulated, lines


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    path = tmp_path / "new" / "metrics.jsonl"
    monkeypatch.setenv("DECENT_OPT_METRICS", str(path))
    with fresh_reports():
        yield path


def events(file: Path, kind: str) -> list[dict[str, Any]]:
    found = [json.loads(line, parse_constant=pytest.fail) for line in file.read_text("utf-8").splitlines()]
    return [event for event in found if event["event"] == kind]


def test_the_file_has_the_method_the_records_and_the_summaries_of_a_silent_run(file: Path, capsys) -> None:
    run = Simulated()
    run.report.enabled = False
    run.train(100, compute=0.3, wait=0.1)
    run.report.finish()
    run.report.finish()
    assert not lines(capsys)
    (method,) = events(file, "method")
    assert (method["algorithm"], method["bits"], method["hosts"]) == ("allreduce", 4, 2)
    assert [record["bytes_sent"] for record in events(file, "record")] == [{"1": 10**6}] * 100
    summaries = events(file, "summary")
    assert [(summary["steps"], summary["is_final"]) for summary in summaries] == [
        (50, False),
        (100, False),
        (100, True),
    ]
    expected = {"sent_bytes": 1e8, "plain_bytes": 8e8, "step_seconds": 0.4, "bits_per_second": 8e7, "wait_share": 0.25}
    assert {name: summaries[-1][name] for name in expected} == pytest.approx(expected)


def test_a_failed_job_still_writes_its_summary(file: Path) -> None:
    Simulated().train(3, compute=0.3, wait=0.1)
    with mock.patch.object(sys, "last_value", RuntimeError(), create=True):
        report._finish_at_exit()
    assert [(summary["steps"], summary["step_seconds"]) for summary in events(file, "summary")] == [(3, None)]


def test_models_are_numbered_and_share_the_summary(file: Path) -> None:
    runs = [Simulated(), Simulated()]
    for run in (*runs, *runs, runs[0]):
        run.train(1, compute=0.1, wait=0.1)
    for run in runs:
        run.report.finish()
    assert [record["model"] for record in events(file, "record")] == [0, 1, 0, 1, 0]
    assert [(summary["model"], summary["sent_bytes"]) for summary in events(file, "summary")] == [(0, 5 * 10**6)]


@pytest.mark.parametrize("variable", ["RANK", "HOROVOD_RANK", "OMPI_COMM_WORLD_RANK"])
def test_other_ranks_write_nothing(file: Path, variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, "1")
    monkeypatch.setenv("DECENT_OPT_TENSORBOARD", str(file.parent))
    Simulated(network=replace(NETWORK, prints=False)).train(50, compute=0.1, wait=0.1)
    write_event("comparison", {})
    assert not file.parent.exists()


def test_values_that_are_not_finite_become_null(file: Path) -> None:
    Monitor().emit(RoundRecord("gossip", 1, 0, wait_seconds={1: math.inf}, distance=torch.tensor(math.nan)))
    (record,) = events(file, "record")
    assert (record["wait_seconds"], record["consensus_distance"]) == ({"1": None}, None)


def test_a_restarted_job_appends_after_a_partial_line(file: Path) -> None:
    file.parent.mkdir()
    file.write_text('{"event": "old"}\n{"event": "cu', "utf-8")
    write_event("new", {"value": 1})
    old, cut, new = file.read_text("utf-8").splitlines()
    assert (old, cut, json.loads(new)["value"]) == ('{"event": "old"}', '{"event": "cu', 1)


def test_a_failing_write_warns_once_and_is_tried_again(file: Path, capsys) -> None:
    file.mkdir(parents=True)
    run = Simulated()
    run.report.enabled = False
    run.train(3, compute=0.1, wait=0.1)
    assert lines(capsys) == [f"cannot write metrics to {file}: Is a directory. Training continues."]
    file.rmdir()
    run.train(2, compute=0.1, wait=0.1)
    assert len(events(file, "record")) == 2


def test_tensorboard_gets_each_models_records_by_the_exit(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    monkeypatch.setenv("DECENT_OPT_TENSORBOARD", str(file.parent))
    for steps in (3, 2):
        Simulated().train(steps, compute=0.1, wait=0.1)
    job_sinks._close_boards()
    for folder, steps in ((file.parent, 3), (file.parent / "model1", 2)):
        scalars = reader.EventAccumulator(str(folder)).Reload().Scalars("decent_opt/gradient/sent_MB")
        assert [scalar.value for scalar in scalars] == [1] * steps


def test_training_continues_without_tensorboard(file: Path, capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENT_OPT_TENSORBOARD", str(file.parent))
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", None)
    Simulated().train(3, compute=0.1, wait=0.1)
    (warning,) = [line for line in lines(capsys) if "TensorBoard" in line]
    assert "pip install" in warning
    assert len(events(file, "record")) == 3
