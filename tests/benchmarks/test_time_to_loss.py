"""Hand-written losses and step times give the times to DDP's loss that follow from them."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import jsonl, time_to_loss
from benchmarks.time_to_loss import LABELS, LINKS, elapsed, speed_cells, time_to


def test_each_phase_has_its_own_step_time() -> None:
    phases = [{"window": [1, 64], "seconds": 2.0}, {"window": [65, 160], "seconds": 0.5}]
    assert [elapsed(steps, phases) for steps in (0, 10, 64, 1064)] == [0, 20, 128, 628]
    assert elapsed(10, [{"seconds": 3.0}]) == 30


def test_the_time_is_interpolated() -> None:
    assert time_to(3.0, [(0, 4.0), (10, 2.0)]) == 5
    assert time_to(3.0, [(0, 4.0), (10, 3.5)]) is None


def test_tables_and_plot(tmp_path: Path) -> None:
    ends = dict.fromkeys(LABELS, 2.0) | {"powersgd:rank=16": 2.1}
    losses = [{"task": "scratch", "method": name, "seed": 0, "curve": [[0, 3.0], [100, ends[name]]]} for name in LABELS]
    speeds = [
        cell | {"seconds": (400 if method == "ddp" else 100) / mbit, "bytes": 2e6}
        for method in LABELS
        for mbit in LINKS
        for cell in speed_cells(method, mbit)
    ]
    results = time_to_loss.combine(losses, speeds)
    table = time_to_loss.table(results)
    assert "| DDP |  | 2.0 | 4.00 s | 0.40 s | 396 s (1.0x) | 40 s (1.0x) |" in table  # 2.01 is reached at step 99.
    assert "| 1-bit sync | +0.00% | 2.0 | 1.00 s | 0.10 s | 99 s (4.0x) | 10 s (4.0x) |" in table
    assert "| DDP with PowerSGD, rank 16 | +5.00% | 2.0 | 1.00 s | 0.10 s | not reached | not reached |" in table
    time_to_loss.draw(results, tmp_path / "plot.svg")
    assert "1-bit sync" in (tmp_path / "plot.svg").read_text("utf-8")
    with pytest.raises(LookupError, match="no result is stored"):
        time_to_loss.combine(losses, speeds[1:])


def test_the_manual_shows_the_stored_results() -> None:
    manual = (jsonl.RESULTS.parents[1] / "docs" / "onebit.md").read_text("utf-8")
    losses, speeds = (jsonl.read(jsonl.RESULTS / f"{name}.jsonl") for name in ("real_models", "time_to_loss"))
    assert "\n".join(time_to_loss.table(time_to_loss.combine(losses, speeds))) in manual
