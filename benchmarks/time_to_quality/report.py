"""Draw the tables and the chart from the stored runs, however few there are."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.jsonl import Row
from benchmarks.markdown import markdown
from benchmarks.time_to_quality.plan import missing, select, tuned
from benchmarks.time_to_quality.protocol import (
    ACCUMULATE,
    JOBS,
    MBITS,
    PLAIN,
    methods_of,
    seconds_until,
    steps_to_target,
)

OURS = "#1f6feb"
OTHERS = "#6e7781"
INTRODUCTION = """# Time to quality: all results

`python -m benchmarks.time_to_quality report` writes this page from the stored runs. See \
[the protocol](../time_to_quality/PROTOCOL.md), and [the conclusions](../../docs/benchmarks.md#time-to-quality).

Figures are means over the seeds, with their range. A test score is **bold** if its range does not overlap plain \
training's. Times to the target are calculated from short timed runs. They include the start of training and the \
final average, but not the launch of the processes."""
CAPTION = (
    "Blue: decent-opt. Lines: the range of three seeds. Gray band: that of tuned plain training.\n"
    "The target is plain training's final validation score, within 1%. Times are calculated from short runs on CPUs."
)


def tables(rows: Sequence[Row]) -> str:
    """Return each job's table, and the check of the calculated times."""
    parts = [INTRODUCTION]
    for job in JOBS:
        parts.append(f"## {_title(rows, job)}")
        for method in (PLAIN, ACCUMULATE):
            lr, beta1 = tuned(rows, job, method)
            choice = "not finished" if lr is None else f"learning rate {lr:g}, beta1 {beta1:g}"
            parts.append(f"Tuning of `{method}`: {choice}.")
        parts.append(markdown([_line(rows, job, method) for method in methods_of(JOBS[job])]))
    return "\n\n".join([*parts, _check(rows)]) + "\n"


def draw(rows: Sequence[Row], path: Path) -> None:
    """Save a column of two panels per job: the time to the target on the slowest link, and the final test score."""
    methods = methods_of(JOBS["scratch"])  # those that all jobs have
    figure = Figure(figsize=(10, 6.6))
    # The rounding errors of an automatic layout could change the file's element IDs.
    figure.subplots_adjust(left=0.21, right=0.99, bottom=0.13, top=0.93, wspace=0.08, hspace=0.23)
    figure.supxlabel(CAPTION, fontsize=9)
    grid = figure.subplots(2, len(JOBS), sharey=True)
    for job, (time_panel, score_panel) in zip(JOBS, grid.T, strict=True):
        for line, (name, method) in enumerate(methods.items()):
            color = OURS if method.config else OTHERS
            _mark(time_panel, line, _times(rows, job, name, MBITS[0]), color, has_bar=True)
            _mark(score_panel, line, _scores(rows, job, name), color, has_bar=False)
        if plain := _scores(rows, job, PLAIN):
            score_panel.axvspan(min(plain), max(plain), color=OTHERS, alpha=0.2, linewidth=0)
        time_panel.set_title(textwrap.fill(_title(rows, job), 29), fontweight="bold", fontsize=9)
        time_panel.margins(x=0.15)
        time_panel.set(xlabel=f"Seconds to target, {MBITS[0]} Mbit/s", xlim=(0, None))
        score_panel.set(xlabel=f"Final test {_metric(job)}", ylim=(len(methods) - 0.5, -0.5))
        score_panel.locator_params(axis="x", nbins=4)
    labels = [method.label.replace("`", "") + " (1 seed)" * (len(method.seeds) == 1) for method in methods.values()]
    for panel in grid.flat:
        panel.set_yticks(range(len(methods)), labels)
        panel.spines[["top", "right"]].set_visible(False)
    with matplotlib.rc_context({"svg.hashsalt": "fixed", "svg.fonttype": "none"}):  # The same runs give the same file.
        figure.savefig(path, metadata={"Date": None})


def differ(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two methods have ranges over several seeds that do not overlap."""
    return min(len(first), len(second)) > 1 and (max(first) < min(second) or max(second) < min(first))


def spread(values: Sequence[float | None], spec: str) -> str:
    """Format the seeds' mean and range. If a seed has not reached the target (None), a mean would be too low."""
    if not values:
        return "not run"
    if None in values:
        return f"not reached in {values.count(None)} of {len(values)}"
    if not _are_finite(values):
        return "diverged"
    if len(values) == 1:
        return f"{values[0]:{spec}}"
    return f"{fmean(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"


def _line(rows: Sequence[Row], job: str, method: str) -> dict[str, str]:
    metric = _metric(job)
    pairs = _pairs(rows, job, method)
    scores = [(run["test"][metric], plain["test"][metric]) for run, plain in pairs]
    line = {"Method": methods_of(JOBS[job])[method].label, "Seeds": _seeds(rows, job, method)}
    line[f"Test {metric}"] = spread(_scores(rows, job, method), ".4f")
    if differ(_scores(rows, job, method), _scores(rows, job, PLAIN)):
        line[f"Test {metric}"] = f"**{line[f'Test {metric}']}**"
    if metric == "accuracy":
        line["vs. plain (points)"] = spread([100 * (own - plain) for own, plain in scores], "+.2f")
    else:
        line["vs. plain (%)"] = spread([100 * (own / plain - 1) for own, plain in scores], "+.2f")
    line["Bits per parameter and step"] = f"{fmean(run['bits'] for run, _ in pairs):.2f}" if pairs else "not run"
    line["Optimizer steps to target"] = spread([steps_to_target(*pair) for pair in pairs], ".0f")
    for mbit in MBITS:
        line[f"Seconds at {mbit:,} Mbit/s"] = spread(_times(rows, job, method, mbit), ".1f")
    return line


def _check(rows: Sequence[Row]) -> str:
    """Compare the whole limited run with what was calculated for it."""
    for whole in select(rows, kind="check"):
        same_seed = select(rows, job=whole["job"], seed=whole["seed"])
        pairs = _pairs(same_seed, whole["job"], whole["method"])
        timed = select(same_seed, kind="time", method=whole["method"], mbit=whole["mbit"])
        if not (pairs and timed):
            continue
        unlimited, plain = pairs[0]
        lines = []
        totals = []
        for source, run, timing in (("Calculated", unlimited, timed[0]), ("Measured", whole, whole)):
            final = run["validation"][-1]
            totals.append(seconds_until(final["step"], timing))
            line = {"Source": source, "Seconds to target": spread([_time(run, plain, timing)], ".1f")}
            lines.append(line | {"Seconds in all": f"{totals[-1]:.1f}", "Validation loss": f"{final['loss']:.4f}"})
        title = f"## Check: a whole run of `{whole['method']}` in `{whole['job']}` at {whole['mbit']} Mbit/s"
        return f"{title}\n\n{markdown(lines)}\n\nThe calculated total is off by {totals[0] / totals[1] - 1:+.1%}."
    return "The calculated times have not been checked against a whole run yet."


def _pairs(rows: Sequence[Row], job: str, method: str) -> list[tuple[Row, Row]]:
    """Return a method's runs, each with the plain run of its seed."""
    runs = select(rows, kind="quality", job=job)
    plain = {run["seed"]: run for run in select(runs, method=PLAIN)}
    return [(run, plain[run["seed"]]) for run in select(runs, method=method) if run["seed"] in plain]


def _time(run: Row, plain: Row, timed: Row) -> float | None:
    step = steps_to_target(run, plain)
    return None if step is None else seconds_until(step, timed)


def _times(rows: Sequence[Row], job: str, method: str, mbit: int) -> list[float | None]:
    timed = select(rows, kind="time", job=job, method=method, mbit=mbit)
    return [_time(*pair, timed[0]) for pair in _pairs(rows, job, method)] if timed else []


def _scores(rows: Sequence[Row], job: str, method: str) -> list[float]:
    tests = [run["test"] for run, _ in _pairs(rows, job, method)]
    return [test[_metric(job)] if math.isfinite(test["loss"]) else math.nan for test in tests]


def _metric(job: str) -> str:
    return "accuracy" if JOBS[job].classes else "loss"


def _seeds(rows: Sequence[Row], job: str, method: str) -> str:
    stored = len(_pairs(rows, job, method))
    planned = len(methods_of(JOBS[job])[method].seeds)
    return str(stored) if stored == planned else f"{stored} of {planned}, partial"


def _title(rows: Sequence[Row], job: str) -> str:
    is_partial = any(run.job == job for run in missing(rows))
    return JOBS[job].title + (" (partial results)" if is_partial else "")


def _are_finite(values: Sequence[float | None]) -> bool:
    return all(value is not None and math.isfinite(value) for value in values)


def _mark(panel: Axes, line: int, values: Sequence[float | None], color: str, has_bar: bool) -> None:
    """Draw the seeds' mean and range, or write why there is none."""
    style = {"color": color, "va": "center", "fontsize": 9}
    if not values or not _are_finite(values):
        panel.text(0.02, line, spread(values, ""), transform=panel.get_yaxis_transform(), **style)
        return
    if has_bar:
        panel.barh(line, fmean(values), color=color, alpha=0.45)
        panel.annotate(f"{fmean(values):.0f}", (max(values), line), (4, 0), textcoords="offset points", **style)
    else:
        panel.axhline(line, color="#eee", linewidth=0.8)
        panel.plot(fmean(values), line, "o", color=color, markersize=4)
    panel.plot([min(values), max(values)], [line, line], "|-", color=color, linewidth=1)
