"""The benchmark of the speed-up over one host follows its protocol."""

from __future__ import annotations

import json
import math
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
from typer.testing import CliRunner

from benchmarks import jsonl
from benchmarks.jsonl import select
from benchmarks.second_host import plan, report, runs
from benchmarks.second_host.__main__ import main
from benchmarks.second_host.protocol import (
    ALONE,
    COMPARISONS,
    JOB,
    METHODS,
    PLAIN,
    RESULTS,
    ROUND_TRIP,
    TRAINER_COMPARISONS,
    TUNED_LR,
    USUAL_LR,
    WEIGHT_RMS,
    Comparison,
    Run,
    seconds_alone,
)
from decent_opt.cli import app

# The bits per parameter and step, and the steps that a method needs relative to plain training.
MADE_UP = {ALONE: (0, 1), PLAIN: (24, 1), "cpd": (0.1, 1.25), "sparse": (0.5, 1), "averaging-scaled": (1, 0.5)}
BEST = {"sequences": 16, "period": 16, "outer_lr": 0.4, "outer_momentum": 0.9, "rank": 32}
FOUR_TUNED, FOUR_USUAL = Comparison(4, TUNED_LR), Comparison(4, USUAL_LR)
STORED = jsonl.read(RESULTS)


def made_up(batch: list[Run], inputs: Path, bandwidth: int) -> list[jsonl.Row]:
    """Return rows of a job whose best settings are far from where tuning starts, and whose last turn is slow."""
    source = {"cpu": "any", "torch": "any", "commit": "any"}
    rows = []
    for run in batch:
        bits, factor = MADE_UP.get(run.method, (1, 1.5))
        loss = 9 - 0.2 * math.log2(run.steps * run.workers * run.sequences / factor)
        if run.kind == "tune":
            loss += sum(abs(value - BEST[name]) for name, value in run.settings.items())
        compute = 0.2 * run.sequences * run.hosts / 2
        step = compute + (bits * 46e6 / bandwidth if bandwidth else 0)
        step *= 3 if run.seed == 2 and run.method == "cpd" else 1
        times = {"seconds": run.steps * step, "cpu_seconds": run.steps * compute, "step_seconds": step}
        sizes = {"parameters": 46 * 10**6, "bits": bits * run.steps, "forward_seconds": compute / 3}
        rows.append(asdict(run) | times | sizes | {"loss": loss, "bandwidth": bandwidth, "other_load": 0} | source)
    return rows


@pytest.fixture(scope="module")
def rows(tmp_path_factory: pytest.TempPathFactory) -> list[jsonl.Row]:
    folder = tmp_path_factory.mktemp("second_host")
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(runs, "measure", made_up)
        patches.setattr(runs, "require_comparable_times", list)
        for comparison in COMPARISONS:
            runs.measure_missing(folder / "runs.jsonl", comparison, lambda run: True, folder)
    return jsonl.read(folder / "runs.jsonl")


def test_one_hosts_time_is_interpolated_in_its_logarithm() -> None:
    schedules = [{"steps": 4, "loss": 2.5, "seconds": 400}, {"steps": 1, "loss": 4, "seconds": 100}]
    schedules.append({"steps": 2, "loss": 3, "seconds": 200})
    schedules.append({"steps": 8, "loss": 2.5, "seconds": 800})  # It gains nothing, so it is left out.
    found = [seconds_alone(loss, schedules) for loss in (5, 4, 3.5, 2.75, 2, math.nan)]
    assert found == pytest.approx([50, 100, 100 * 2**0.5, 200 * 2**0.5, 800, 0])


def test_tuning_finds_the_best_settings_of_one_host_and_of_the_rivals(rows: list[jsonl.Row]) -> None:
    assert not any(plan.missing(rows, comparison) for comparison in COMPARISONS)
    for method in (ALONE, "streaming", "diloco", "averaging", "powersgd"):
        chosen = plan.settings_of(rows, method, FOUR_TUNED)
        assert chosen and chosen.items() <= BEST.items()
    assert not any(METHODS[row["method"]].config for row in select(rows, kind="tune") if row["method"] != ALONE)


def test_at_the_usual_rate_rivals_have_their_defaults_and_one_host_the_whole_batch(rows: list[jsonl.Row]) -> None:
    assert plan.settings_of(rows, "diloco", FOUR_USUAL) == {"period": 16, "outer_lr": 0.7, "outer_momentum": 0.9}
    assert plan.settings_of(rows, "powersgd", FOUR_USUAL) == {"rank": 1}
    assert plan.settings_of(rows, "averaging-scaled", FOUR_USUAL) == {"period": 16}
    assert plan.settings_of(rows, ALONE, Comparison(2, USUAL_LR)) == {"sequences": 8}


def test_the_rows_of_a_comparison_take_turns(rows: list[jsonl.Row]) -> None:
    order = [(row["seed"], row["method"]) for row in select(rows, kind="time", **asdict(FOUR_TUNED))]
    assert order == [(seed, method) for seed in range(3) for method in (*[ALONE] * 4, *FOUR_TUNED.methods)]


def test_the_speed_up_is_the_median_and_counts_extra_steps_and_extrapolated_time(rows: list[jsonl.Row]) -> None:
    one_host = JOB.steps * 0.2 * 16 * 2
    cpd = list(plan.results(rows, "cpd", FOUR_TUNED))
    expected = one_host / 1.25 / (JOB.steps * (1.6 + 0.092))
    assert [run["speedup"] for run in cpd] == pytest.approx([expected, expected, expected / 3])  # The slow one stays.
    assert report.speedup(cpd) == pytest.approx(expected)
    assert cpd[0]["steps_factor"] == pytest.approx(1.25)
    plain = report.speedup(list(plan.results(rows, PLAIN, FOUR_TUNED)))
    assert plain == pytest.approx(one_host / (JOB.steps * (1.6 + 24 * 0.92)))


def test_no_run_at_the_usual_rate_gets_credit_for_a_loss_below_that_of_ddp(rows: list[jsonl.Row]) -> None:
    run, *_ = plan.results(rows, "averaging-scaled", FOUR_USUAL)
    assert run["loss_gap"] < 0
    assert run["seconds_alone"] == pytest.approx(JOB.steps * 0.2 * 16 * 2)


def test_the_report_shows_every_row_and_marks_what_is_missing_or_extrapolated(
    rows: list[jsonl.Row], tmp_path: Path
) -> None:
    page = report.tables(rows)
    assert "missing" not in page and page.count(" † |") == 2 * len(COMPARISONS)
    assert "missing" in report.tables([row for row in rows if row["method"] != "cpd"])
    # A host's step of 1.6 s carries 1.74 bits per parameter. An H100 takes 6 * 32,768 / (0.4 * 989e12) s per parameter.
    assert "| 8 x H100 | 32,768 | 3.5 Gbit/s |" in page
    report.draw(rows, tmp_path / "chart.svg")
    chart = (tmp_path / "chart.svg").read_text("utf-8")
    assert chart.count(">one host<") == chart.count(">cpd<") == chart.count(">DDP, bf16 traffic<") == len(COMPARISONS)


def test_sparse_is_compared_only_with_the_cpd_that_ran_beside_it(rows: list[jsonl.Row]) -> None:
    sparse, cpd, *_ = plan.pairs(rows, FOUR_TUNED)
    assert (sparse["method"], cpd["method"], cpd["relative_speed"]) == ("sparse", "cpd", 1)
    assert sparse["relative_speed"] == pytest.approx(1.25 * (1.6 + 0.092) / (1.6 + 0.46))
    earlier = report.speedup(list(plan.results(rows, "cpd", FOUR_TUNED)))
    assert sparse["speedup"] == pytest.approx(sparse["relative_speed"] * earlier)

    faster_day = [row | {"seconds": row["seconds"] / 2} if row["kind"] == "pair" else row for row in rows]
    assert next(plan.pairs(faster_day, FOUR_TUNED))["speedup"] == pytest.approx(sparse["speedup"])
    assert report.ranking(faster_day, FOUR_TUNED) == report.ranking(rows, FOUR_TUNED)
    other_torch = [row | {"torch": "other"} if row["method"] == "sparse" else row for row in rows]
    assert next(plan.pairs(other_torch, FOUR_TUNED))["speedup"] is None
    assert report.tables(other_torch).count("| `sparse` |") == 3 * len(COMPARISONS)


def test_methods_and_seeds_select_the_timed_runs(rows: list[jsonl.Row], tmp_path: Path, monkeypatch, capsys) -> None:
    for row in rows:
        if row["kind"] != "pair" and row["seed"] != 2:
            jsonl.append(tmp_path / "runs.jsonl", row)
    arguments = ["missing", "--methods", "sparse", "cpd", "--seeds", "0", "--output", str(tmp_path / "runs.jsonl")]
    monkeypatch.setattr(sys, "argv", ["second_host", *arguments])
    main()
    expected = [Run("pair", name, one.hosts, one.lr, 0) for one in COMPARISONS for name in ("sparse", "cpd")]
    assert capsys.readouterr().out.splitlines() == list(map(str, expected))


def test_the_trainers_job_fits_its_link_to_one_host_and_repeats_only_sparse_and_the_best_rival(tmp_path, monkeypatch):
    monkeypatch.setitem(BEST, "period", 200)
    monkeypatch.setitem(BEST, "sequences", 64)
    monkeypatch.setitem(BEST, "outer_lr", 0.7)
    monkeypatch.setitem(MADE_UP, "averaging-scaled", (0.1, 0.5))
    monkeypatch.setattr(runs, "measure", made_up)
    monkeypatch.setattr(runs, "require_comparable_times", list)
    for comparison in TRAINER_COMPARISONS:
        runs.measure_missing(tmp_path / "runs.jsonl", comparison, lambda run: True, tmp_path)
    rows = jsonl.read(tmp_path / "runs.jsonl")
    two, four = TRAINER_COMPARISONS

    def turn(comparison, seed):
        return [row["method"] for row in select(rows, kind="time", seed=seed, **asdict(comparison))]

    assert turn(two, 0) == turn(four, 0) == [*[ALONE] * 4, *two.rows]
    assert turn(two, 2) == [*[ALONE] * 4, "sparse", "averaging-scaled"] and not turn(four, 1)
    assert plan.settings_of(rows, "streaming", four) == {"period": 200, "outer_lr": 0.7, "outer_momentum": 0.9}
    (run,) = select(rows, kind="time", method="sparse", hosts=4)
    assert run["bandwidth"] == pytest.approx(0.35 * 46e6 / (0.2 * 32 * 2))  # A host's step takes 12.8 s.
    assert next(plan.results(rows, "sparse", four))["speedup"] == pytest.approx(4 / (1 + 0.5 / 0.35))
    assert "missing" not in report.trainer_tables(rows)


def stored_speedups(comparison: Comparison) -> dict[str, float]:
    return {runs[0]["method"]: report.speedup(runs) for runs in report.ranking(STORED, comparison)}


def test_the_tables_and_the_chart_show_every_method_of_the_stored_runs() -> None:
    assert RESULTS.with_suffix(".md").read_text("utf-8") == report.tables(STORED)
    chart = RESULTS.with_suffix(".svg").read_text("utf-8")
    for comparison in COMPARISONS:
        assert f"({comparison.lr:g}), {comparison.mbit} Mbit/s<" in chart
        assert set(stored_speedups(comparison)) == set(comparison.methods)
        assert all(f">{speedup:.2f}" in chart for speedup in stored_speedups(comparison).values())


def test_the_readme_states_the_stored_results() -> None:
    readme = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
    assert "](benchmarks/results/second_host.svg)" in readme
    two, four = (
        stored_speedups(comparison) | {"sparse": next(plan.pairs(STORED, comparison))["speedup"]}
        for comparison in (Comparison(2, USUAL_LR), FOUR_USUAL)
    )
    assert f"{two['allreduce'] / two[PLAIN]:.1f} times" in readme
    for method in (PLAIN, "allreduce", "sparse", "cpd"):
        assert f"| {two[method]:.2f} | {four[method]:.2f} |" in readme


@pytest.mark.parametrize("comparison", COMPARISONS, ids=str)
def test_the_planner_picks_the_measured_winner_or_a_tie(comparison: Comparison) -> None:
    job = f"--parameters {STORED[0]['parameters']} --pretrained --precision fp32 --steps {JOB.steps}"
    rate = f"--learning-rate {comparison.lr} --weight-rms {WEIGHT_RMS}"
    hosts = f"--device cpu --step {plan.host_step_seconds(STORED, comparison)} --hosts {comparison.hosts} --memory 12gb"
    link = f"--bandwidth {comparison.mbit}mbit --latency {1000 * ROUND_TRIP / 2}ms"
    result = CliRunner().invoke(app, f"plan {job} {rate} {hosts} {link} --json", catch_exceptions=False)
    measured = stored_speedups(comparison) | {
        "one host": 1.0,
        "sparse": next(plan.pairs(STORED, comparison))["speedup"],
    }
    answer = json.loads(result.stdout)["answer"]
    assert 1.2 * measured[answer] > max(measured.values())  # the manual's limit of a tie
