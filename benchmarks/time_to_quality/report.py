"""Write the tables from the stored runs, however few there are."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean

from benchmarks.jsonl import Row, select
from benchmarks.markdown import markdown, spread
from benchmarks.time_to_quality.plan import missing, tuned
from benchmarks.time_to_quality.protocol import ACCUMULATE, JOBS, PLAIN, methods_of

INTRODUCTION = """# Quality at equal steps: all results

`python -m benchmarks.time_to_quality report` writes this page from the stored runs. See \
[the protocol](../time_to_quality/PROTOCOL.md), and [the conclusions](../../docs/benchmarks.md#quality-at-equal-steps).

Figures are means over the seeds, with their range. A test score is **bold** if its range does not overlap plain \
training's."""


def tables(rows: Sequence[Row]) -> str:
    """Return each job's table."""
    parts = [INTRODUCTION]
    for job in JOBS:
        is_partial = any(run.job == job for run in missing(rows))
        parts.append(f"## {JOBS[job].title}{' (partial results)' * is_partial}")
        for method in (PLAIN, ACCUMULATE):
            lr, beta1 = tuned(rows, job, method)
            choice = "not finished" if lr is None else f"learning rate {lr:g}, beta1 {beta1:g}"
            parts.append(f"Tuning of `{method}`: {choice}.")
        parts.append(markdown([_line(rows, job, method) for method in methods_of(JOBS[job])]))
    return "\n\n".join(parts) + "\n"


def differ(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two methods have ranges over several seeds that do not overlap."""
    return min(len(first), len(second)) > 1 and (max(first) < min(second) or max(second) < min(first))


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
    return line


def _pairs(rows: Sequence[Row], job: str, method: str) -> list[tuple[Row, Row]]:
    """Return a method's runs, each with the plain run of its seed."""
    runs = select(rows, kind="quality", job=job)
    plain = {run["seed"]: run for run in select(runs, method=PLAIN)}
    return [(run, plain[run["seed"]]) for run in select(runs, method=method) if run["seed"] in plain]


def _scores(rows: Sequence[Row], job: str, method: str) -> list[float]:
    tests = [run["test"] for run, _ in _pairs(rows, job, method)]
    return [test[_metric(job)] if math.isfinite(test["loss"]) else math.nan for test in tests]


def _metric(job: str) -> str:
    return "accuracy" if JOBS[job].classes else "loss"


def _seeds(rows: Sequence[Row], job: str, method: str) -> str:
    stored = len(_pairs(rows, job, method))
    planned = len(methods_of(JOBS[job])[method].seeds)
    return str(stored) if stored == planned else f"{stored} of {planned}, partial"
