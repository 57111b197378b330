"""A silent host is named, again when its silence has doubled, and in the job's last line unless it has returned."""

from __future__ import annotations

import pytest

from decent_opt._marker import MARKER
from decent_opt.communication import lost_hosts
from decent_opt.launcher.supervisor import report_if_inactive

LOST = "höst 1 (node 1)"


@pytest.fixture
def marker(tmp_path, monkeypatch):
    path = tmp_path / "marker"
    path.write_text("rank\nactive\n")
    monkeypatch.setenv(MARKER, str(path))
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setattr(lost_hosts, "_due", {})
    return str(path)


def test_warnings_and_the_last_line(marker, caplog, capsys):
    for seconds in range(10, 170, 15):
        lost_hosts.report_silence({LOST: seconds, "busy host": 15})
    lost_hosts.report_silence({"busy host": 15})  # TCP has given up.
    assert [line.partition(",")[0] for line in caplog.messages] == [
        f"decent-opt: {LOST} has not answered for {seconds} s" for seconds in (40, 85)
    ]
    report_if_inactive(marker, ["torchrun"])
    line = capsys.readouterr().err.splitlines()[-1]
    assert line.startswith(f"decent-opt: {LOST} stopped answering.") and "resume" in line


def test_a_host_that_returns_is_not_blamed_at_the_end(marker, caplog, capsys):
    for seconds in (40, 55, 1):
        lost_hosts.report_silence({LOST: seconds})
    assert caplog.messages[-1] == f"decent-opt: {LOST} can be reached again."
    capsys.readouterr()
    report_if_inactive(marker, ["torchrun"])
    assert not capsys.readouterr().err


def test_one_rank_per_host_warns(marker, caplog, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "1")
    lost_hosts.report_silence({LOST: 100})
    assert not caplog.messages


def test_a_restart_forgets_the_lost_host(marker, capsys):
    lost_hosts.report_silence({LOST: 40})
    with open(marker, "a") as events:
        events.write("rank\nactive\n")
    capsys.readouterr()
    report_if_inactive(marker, ["torchrun"])
    assert not capsys.readouterr().err
