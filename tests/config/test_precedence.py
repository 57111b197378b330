"""An explicit config overrides the environment variable, and a conflict is logged."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from decent_opt import DecentConfig, Decentralized, run
from decent_opt.config import resolved
from decent_opt.config.sources import VARIABLE


@pytest.fixture(autouse=True)
def nothing_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RANK", raising=False)
    resolved._tell.cache_clear()


def period_of(config: Any) -> int:
    parameter = torch.nn.Parameter(torch.zeros(2))
    return Decentralized(torch.optim.SGD([parameter], lr=0.1), config=config).rounds.config.period


def test_config_overrides_environment_and_logs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "run.yaml"
    path.write_text("period: 3\n", "utf-8")
    monkeypatch.setenv(VARIABLE, '{"period": 2}')
    assert period_of(path) == period_of(path) == 3
    (line,) = caplog.messages
    assert "run.yaml' that was passed explicitly and ignoring" in line and f"{VARIABLE}='{{\"period\": 2}}'" in line


@pytest.mark.parametrize("config", [None, {"period": 2}, '{"period": 2}', DecentConfig(period=2)])
def test_no_log_when_sources_agree(
    config: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv(VARIABLE, '{"period": 2}')
    assert period_of(config) == 2
    monkeypatch.setenv(VARIABLE, "")
    period_of(config)
    assert not caplog.messages


def test_a_variable_that_cannot_be_read_stops_no_run(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv(VARIABLE, "gone.yaml")
    assert period_of({"period": 3}) == 3
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("rank", [0, 1])
def test_only_rank_0_logs(rank: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv(VARIABLE, '{"period": 2}')
    monkeypatch.setenv("RANK", f"{rank}")
    assert period_of({"period": 3}) == 3
    assert len(caplog.messages) == (rank == 0)


def test_launcher_logs_override(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv(VARIABLE, '{"period": 2}')
    monkeypatch.setattr(sys, "argv", ["run", "--config", '{"period": 3}', "gone.py"])
    with pytest.raises(SystemExit):
        run.main()
    assert [VARIABLE in line for line in caplog.messages] == [True]
