"""The report of a run: names stay as they were given."""

from __future__ import annotations

import io
import json
from pathlib import Path

import pytest
from rich.console import Console

from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.recipes.support.report import Run, report


def test_names_are_no_markup_and_no_formulas(tmp_path: Path) -> None:
    curve = [(0, 2.0, 0), (3, 1.0, 10)]
    runs = [Run("[/x] labels", r"$\no$ [bold]ring", 2, 3, 100, loss=1.0, curve=curve, bytes_sent=10)]
    runs.append(Run("of $1 and $2", "alone", 1, 3, 100, loss=1.0, curve=[(0, 2.0, 0), (3, 1.0, 0)]))
    folder = tmp_path / "out [/a] :smile:"
    printed = io.StringIO()
    report(runs, str(folder), Console(file=printed, soft_wrap=True))
    lines = printed.getvalue().replace("\n", "")
    assert "[/x] labels, 100 trained" in lines and r"$\no$ [bold]ring" in lines and "out [/a] :smile:" in lines
    assert json.loads((folder / "report.json").read_text("utf-8"))[0]["name"] == r"$\no$ [bold]ring"
    assert (folder / "report.png").stat().st_size


@pytest.mark.parametrize("terminal", [False, True])
def test_no_cell_is_cut(terminal: bool) -> None:
    name, printed = "CPD sign:chunk=256,gain=1.35, common, p=1", io.StringIO()
    report([Run("LoRA", name, 2, 100, 578, seconds=4321)], "", Console(file=printed, width=80, force_terminal=terminal))
    assert all(cell in printed.getvalue() for cell in (name, "workers", "of all-reduce", "4321"))


def test_steps_that_the_monitor_has_forgotten_are_left_out_of_the_share() -> None:
    monitor, run = Monitor(), Run("", "", 2, 15_000, 100)
    for step in range(1, run.steps + 1):
        monitor.emit(RoundRecord("gossip", step, step, {1: 40}, {1: 40}, 400))
    run.count(monitor.records)
    assert run.all_reduce_ratio == 10
