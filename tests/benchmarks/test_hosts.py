"""The benchmark with several ranks per host runs, and the planner is close to its measurements."""

from __future__ import annotations

import math
import os
from pathlib import Path

import pytest

from benchmarks import hosts, jsonl
from benchmarks.cluster import Cluster, why_not
from decent_opt.theory.recommendation import WORTH_IT

pytestmark = pytest.mark.long  # these check a benchmark script, not the package


def test_all_methods_are_measured_on_emulated_hosts(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    output = tmp_path / "hosts.jsonl"
    cell = hosts.Cell(hosts=2, ranks=2, mbit=100, millions=0.1, compute=0.01)
    with Cluster(2, rate=10**8, name=f"do{os.getpid()}h") as cluster:
        assert hosts.run(cluster, cell, list(hosts.METHODS), seconds=0.2, limit=250, output=output)
    rows = {row["method"]: row for row in jsonl.read(output)}
    assert rows.keys() == set(hosts.METHODS)
    # Of 0.4 MB: a ring of 4 sends 3/2, and two hosts send each other everything in 8 steps.
    assert rows["ddp"]["bytes"] == pytest.approx(0.6e6, rel=0.15)
    assert rows["parameters"]["bytes"] == pytest.approx(0.05e6, rel=0.3)


@pytest.fixture
def rows() -> list[jsonl.Row]:
    if not (found := hosts.quiet()):
        pytest.skip("nothing has been measured on a quiet machine yet")
    return found


def test_the_planner_is_near_what_was_measured(rows: list[jsonl.Row]) -> None:
    for row in rows:
        assert hosts.planned(row) == pytest.approx(row["seconds"], rel=0.25), row


def test_the_first_choice_is_the_measured_winner(rows: list[jsonl.Row]) -> None:
    """By time to DDP's loss, with the losses that the planner knows; in 5 of 6 clusters."""
    clusters: dict[tuple[float, ...], dict[str, float]] = {}
    expected: dict[tuple[float, ...], dict[str, float]] = {}
    for row in rows:
        cluster = tuple(row[name] for name in ("hosts", "ranks", "mbit", "millions", "compute"))
        factor = hosts.steps_to_loss(row)
        clusters.setdefault(cluster, {})[row["method"]] = row["seconds"] * factor
        expected.setdefault(cluster, {})[row["method"]] = hosts.planned(row) * factor
    right = sum(winner(found) == winner(expected[cluster]) for cluster, found in clusters.items())
    assert right >= 5 / 6 * len(clusters)


def winner(to_loss: dict[str, float]) -> str:
    """Plain DDP wins where others are not worth their trouble."""
    best = min(to_loss, key=lambda method: to_loss[method])
    if to_loss.get("ddp", math.inf) <= WORTH_IT * to_loss[best]:
        return "ddp"
    return best
