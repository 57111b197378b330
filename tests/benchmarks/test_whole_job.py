"""The benchmark of a job's phases measures only what its file lacks."""

from pathlib import Path
from unittest import mock

from benchmarks import jsonl, whole_job


def test_it_resumes_and_prints_the_plain_job_beside_ours(tmp_path: Path, capsys, monkeypatch) -> None:
    file = tmp_path / "results.jsonl"
    jsonl.append(file, {"job": "zero3", "method": "plain", **dict.fromkeys(whole_job.PHASES, 24)})
    monkeypatch.setattr("sys.argv", ["whole_job", "zero3", "--results", str(file)])
    monkeypatch.setattr(whole_job, "why_not", lambda: None)
    with mock.patch.object(whole_job, "measure", return_value=dict.fromkeys(whole_job.PHASES, 2.5)) as measure:
        whole_job.main()
    measure.assert_called_once_with("zero3", "allreduce")
    assert capsys.readouterr().out.splitlines()[-1] == "| ZeRO-3 |" + " 24.00 / 2.50 |" * 5
