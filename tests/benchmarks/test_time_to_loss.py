"""Speeds and losses written by hand are joined to the times that follow from them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from benchmarks.time_to_loss import best, draw, first_below, join, table

pytestmark = pytest.mark.long  # these check a benchmark script, not the package


def speed(method: str, mbit: int, seconds: float) -> dict[str, Any]:
    return {"method": method, "mbit": mbit, "seconds": seconds, "alone": 0.25, "bytes": 2e6}


def loss(method: str, seed: int, *losses: float) -> dict[str, Any]:
    return {"task": "t", "method": method, "seed": seed, "curve": [[10 * i, x] for i, x in enumerate(losses)]}


SPEEDS = [speed("ddp", 20, 5.0), speed("ddp", 100, 1.0), speed("ours", 100, 0.5), speed("ours:period=4", 100, 0.25)]
LOSSES = [
    loss("ddp", 0, 5.0, 3.0, 2.1), loss("ddp", 1, 5.0, 3.0, 1.9),  # 2.0 at step 20: the goal is 2.01
    loss("ours", 0, 5.0, 3.01, 1.01),
    loss("ours:period=4,lr=0.1", 0, 5.0, 3.0, 2.5),
    loss("slow", 0, 5.0, 4.0, 3.0),  # nobody has measured its speed
]  # fmt: skip


def test_join() -> None:
    lines = {(line.mbit, line.method): line for line in join(SPEEDS, LOSSES)}
    assert list(lines) == [(20, "ddp"), (100, "ddp"), (100, "ours"), (100, "ours:period=4,lr=0.1")]
    assert lines[20, "ddp"].reached == pytest.approx(5 * 19.9)
    ours = lines[100, "ours"]
    assert ours.curve == [(0.0, 5.0), (5.0, 3.01), (10.0, 1.01)]
    assert (ours.seeds, ours.computes, ours.reached) == (
        1,
        0.5,
        pytest.approx(7.249, abs=1e-3),
    )  # the goal is that of the same seed, 2.1105
    assert lines[100, "ddp"].seeds == 2
    assert lines[100, "ours:period=4,lr=0.1"].reached is None
    assert join(SPEEDS, [row for row in LOSSES if row["method"] != "ddp"]) == []


def test_table_and_picture(tmp_path: Path) -> None:
    lines = join(SPEEDS, LOSSES)
    text = "\n".join(table(lines))
    assert "| ours | 1 | 1.010 | -51.9 % | 0.500 | 50 % | 2.00 | 7 s | 0.364 |" in text
    assert "| ours:period=4,lr=0.1 | 1 | 2.500 | +19.0 % | 0.250 | 100 % | 2.00 | never |  |" in text
    assert [line.method for line in best(lines) if line.mbit == 100] == ["ours", "ddp"]
    draw(lines, tmp_path / "picture.svg")
    assert "<svg" in (tmp_path / "picture.svg").read_text("utf-8")


def test_first_below() -> None:
    assert first_below([(0, 4.0), (10, 2.0)], 3.0) == 5
    assert first_below([(0, 2.0), (10, 1.0)], 3.0) == 0
    assert first_below([(0, 4.0), (10, 3.5)], 3.0) is None
