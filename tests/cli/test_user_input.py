"""The command line prints users' text as it is, and rejects sizes that it cannot handle."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from decent_opt import Decentralized, checkpoint
from decent_opt.cli import app


@pytest.mark.parametrize("name", ["run[lr=0.1]", "sweep[/x]", ":smile:"])
def test_paths_and_options_are_not_markup(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    model = torch.nn.Linear(2, 2)
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.1), model=model, algorithm="cpd-paper", dense=["[bn]*"]
    )
    checkpoint.save(name, model=model, optimizer=optimizer)
    answer = CliRunner().invoke(app, ["checkpoint", "show", name])
    assert answer.exit_code == 0
    assert name in answer.output and 'dense=["[bn]*"]' in answer.output


def test_an_ipv6_address_is_not_markup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decent_opt.islands.connections.ask_status", lambda _: [{"address": "[fd00::2]:1"}])
    assert CliRunner().invoke(app, ["status", "[fd00::2]:1"]).output.count("[fd00::2]:1") == 2


def test_graphs_have_a_size_limit(tmp_path: Path) -> None:
    answer = CliRunner().invoke(app, ["topology", "show", "ring", "-n", "1025"])
    assert answer.exit_code == 2 and "--size must be at most 1024" in answer.output
    (tmp_path / "config.json").write_text('{"algorithm": "pd"}')
    answer = CliRunner().invoke(app, ["config", "check", str(tmp_path / "config.json"), "-n", "1000000"])
    assert answer.exit_code == 2 and "size must be at most 8192 workers" in answer.output
