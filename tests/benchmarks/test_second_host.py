"""The benchmark of the speed-up over one host follows its protocol."""

from __future__ import annotations

import json
import math
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from statistics import fmean

import pytest
from typer.testing import CliRunner

from benchmarks import jsonl, studies
from benchmarks.jsonl import select
from benchmarks.second_host import plan, report, runs
from benchmarks.second_host.protocol import (
    ALONE,
    JOB,
    MAX_ATTEMPTS,
    MAX_SLOWDOWN,
    METHODS,
    PLAIN,
    RESULTS,
    ROUND_TRIPS,
    Run,
    seconds_alone,
    valid_rows,
)
from decent_opt.cli import app

STORED = valid_rows(RESULTS)

# The bits per parameter and step, and the steps that a method needs relative to plain training.
MADE_UP = {ALONE: (0, 1), PLAIN: (16, 1), "cpd": (0.1, 1.25), "sparse": (1, 1.1), "powersgd": (1, 1.5)}


def speedups(mbit: int) -> dict[str, float]:
    """Return each method's measured speed-up."""
    return {runs[0]["method"]: fmean(run["speedup"] for run in runs) for runs in report.ranking(STORED, mbit)}


def made_up(batch: list[Run], inputs: Path) -> list[jsonl.Row]:
    """Return rows of a job whose best rate is outside of the first grid, and whose steps have a fixed cost."""
    rows = []
    for run in batch:
        bits, factor = MADE_UP.get(run.method, (8, 1))
        tokens = run.steps * run.hosts * run.sequences
        loss = 9 - 0.2 * math.log2(tokens / factor) + abs(math.log2(run.lr / 1.2e-3)) / 100
        loss += run.sequences * run.hosts / 100 * (run.sequences * run.hosts > 8) + (run.setting not in (0, 8)) / 10
        compute = 0.2 + 0.2 * run.sequences
        step = compute + (bits * 46 / run.mbit if run.mbit else 0)
        times = {"seconds": run.steps * step, "cpu_seconds": run.steps * compute, "step_seconds": step}
        times["forward_seconds"] = compute / 3
        sizes = {"parameters": 46 * 10**6, "bits": bits * run.steps}
        rows.append(asdict(run) | times | sizes | {"loss": loss, "cpu": "any", "other_load": 0})
    return rows


@pytest.fixture(scope="module")
def rows(tmp_path_factory: pytest.TempPathFactory) -> list[jsonl.Row]:
    folder = tmp_path_factory.mktemp("second_host")
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(runs, "measure", made_up)
        patches.setattr(runs, "require_comparable_times", list)
        runs.measure_missing(folder / "runs.jsonl", lambda run: True, folder)
    return jsonl.read(folder / "runs.jsonl")


def test_one_hosts_time_is_interpolated_in_its_logarithm() -> None:
    schedules = [{"steps": 4, "loss": 2.5, "seconds": 400}, {"steps": 1, "loss": 4, "seconds": 100}]
    schedules.append({"steps": 2, "loss": 3, "seconds": 200})
    schedules.append({"steps": 8, "loss": 2.5, "seconds": 800})  # It gains nothing, so it is left out.
    found = [seconds_alone(loss, schedules) for loss in (5, 4, 3.5, 2.75, 2, math.nan)]
    assert found == pytest.approx([50, 100, 100 * 2**0.5, 200 * 2**0.5, 800, 0])


def test_tuning_finds_the_rate_the_batch_and_the_rivals_settings(rows: list[jsonl.Row]) -> None:
    assert not plan.missing(rows)
    assert {plan.best_lr(rows, batch) for batch in (8, 16, 32)} == {4 * JOB.first_lr}
    assert plan.batch_alone(rows) == 8
    assert plan.run_of(rows, "powersgd", 100).setting == 8
    trials = Counter(row["method"] for row in select(rows, kind="tune"))
    assert trials["powersgd"] == trials["averaging"] == 3 and not any(
        METHODS[name].config for name in trials if name != ALONE
    )


def test_the_best_two_of_ours_and_the_best_rival_get_three_seeds(rows: list[jsonl.Row]) -> None:
    seeds = {runs[0]["method"]: len(runs) for runs in report.ranking(rows, 100)}
    assert seeds.keys() == METHODS.keys()
    assert {method for method, count in seeds.items() if count == 3} == {"cpd", "sparse", "powersgd"}


def test_the_speed_up_counts_the_additional_steps_and_the_extrapolated_time(rows: list[jsonl.Row]) -> None:
    one_host = JOB.steps * (0.2 + 0.2 * 8)
    cpd, *_ = plan.timed_rows(rows, "cpd", 100)
    assert cpd["speedup"] == pytest.approx(one_host / 1.25 / (JOB.steps * (1 + 0.046)), rel=0.01)
    (plain,) = plan.timed_rows(rows, PLAIN, 100)
    assert plain["speedup"] == pytest.approx(one_host / (JOB.steps * (1 + 16 * 0.46)))


def test_the_report_shows_every_row_and_marks_what_is_missing_or_extrapolated(
    rows: list[jsonl.Row], tmp_path: Path
) -> None:
    page = report.tables(rows)
    assert "partial" not in page and page.count(" † |") == 1
    assert "partial" in report.tables([row for row in rows if row["method"] != "cpd"])
    # A host's step of 0.9 s carries 1.96 bits per parameter. An H100 takes 6 * 32,768 / (0.4 * 989e12) s per parameter.
    assert "| 8 x H100 | 32,768 | 3.9 Gbit/s | 39 Gbit/s |" in page
    report.draw(rows, tmp_path / "chart.svg")
    chart = (tmp_path / "chart.svg").read_text("utf-8")
    assert chart.count(">one host<") == chart.count(">sparse, tau 1/2<") == chart.count(">DDP, bf16 traffic<") == 2


def slowed(row: jsonl.Row, factor: float) -> jsonl.Row:
    return row | {name: factor * row[name] for name in ("seconds", "forward_seconds")}


def stored(rows: list[jsonl.Row], old: jsonl.Row, new: list[jsonl.Row], file: Path) -> list[jsonl.Row]:
    """Return the valid rows of a file in which the row `old` is replaced by other attempts."""
    others = [row for row in rows if row is not old]
    file.write_text("".join(json.dumps(row) + "\n" for row in others + new), "utf-8")
    return valid_rows(file)


def test_a_run_on_a_slow_machine_is_repeated_and_not_reported(rows: list[jsonl.Row], tmp_path: Path) -> None:
    (rival,) = select(rows, kind="time", method="averaging", mbit=1000)
    found = stored(rows, rival, [slowed(rival, 1.3)], tmp_path / "runs.jsonl")
    assert plan.missing(found) == [plan.run_of(rows, "averaging", 1000)]
    found = stored(rows, rival, [slowed(rival, 1.3), rival], tmp_path / "runs.jsonl")
    assert report.tables(found) == report.tables(rows)


def test_a_run_that_is_slow_in_every_attempt_is_marked(rows: list[jsonl.Row], tmp_path: Path) -> None:
    (rival,) = select(rows, kind="time", method="averaging", mbit=1000)
    attempts = [slowed(rival, 2 - attempt / 10) for attempt in range(MAX_ATTEMPTS)]
    found = stored(rows, rival, attempts, tmp_path / "runs.jsonl")
    assert not plan.missing(found)
    assert f"| {attempts[-1]['seconds']:.0f} ‡ |" in report.tables(found)
    assert report.tables(found).count(" ‡ |") == 1


def test_a_slow_run_of_a_further_seed_keeps_only_its_loss(rows: list[jsonl.Row], tmp_path: Path) -> None:
    first, second, _ = select(rows, kind="time", method="cpd", mbit=100)
    found = stored(rows, second, [slowed(second, 1.3) | {"loss": 7.5}], tmp_path / "runs.jsonl")
    (run,) = select(found, kind="time", method="cpd", mbit=100, seed=second["seed"])
    assert (run["loss"], run["seconds"]) == (7.5, first["seconds"])
    assert not plan.missing(found)
    assert f"| {METHODS['cpd'].label} | 3 (2 timed) |" in report.tables(found)


def test_the_planners_data_has_the_steps_that_a_method_needs(rows: list[jsonl.Row]) -> None:
    factors = {study.method: study.factor for study in studies.second_host(rows)}
    assert (factors["cpd"], factors["cyclic"], factors["parameters"]) == pytest.approx((1.25, 1.1, 1), abs=0.002)


def test_the_stored_runs_are_complete_and_the_tables_and_the_chart_show_them() -> None:
    assert not plan.missing(STORED)
    assert RESULTS.with_suffix(".md").read_text("utf-8") == report.tables(STORED)
    chart = RESULTS.with_suffix(".svg").read_text("utf-8")
    for mbit in ROUND_TRIPS:
        assert all(f">{speedup:.2f}" in chart for speedup in speedups(mbit).values())


def test_the_readme_states_the_stored_results() -> None:
    readme = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
    assert "](benchmarks/results/second_host.svg)" in readme
    for mbit in ROUND_TRIPS:
        assert f"{speedups(mbit)['cpd']:.2f} times as fast" in readme


@pytest.mark.parametrize("mbit", ROUND_TRIPS)
def test_the_planner_picks_the_measured_winner_or_a_tie(mbit: int) -> None:
    """Two methods tie if they differ by less than the drift that the protocol accepts."""
    job = f"--parameters {STORED[0]['parameters']} --pretrained --precision fp32 --steps {JOB.steps}"
    hosts = f"--device cpu --step {plan.host_step_seconds(STORED)} --hosts {JOB.hosts} --memory 12gb"
    link = f"--bandwidth {mbit}mbit --latency {1000 * ROUND_TRIPS[mbit] / 2}ms"
    result = CliRunner().invoke(app, f"plan {job} {hosts} {link} --json", catch_exceptions=False)
    measured = speedups(mbit)
    picked = measured[json.loads(result.stdout)["answer"]]
    assert picked > 1 and MAX_SLOWDOWN * picked >= max(measured.values())
