"""The tables of `decent-opt plan`. Rows keep their numbers in all of them, so that `--row` means the same."""

from __future__ import annotations

from collections.abc import Sequence

from rich.table import Table

from decent_opt.cli.plan_advice import other_layout, speedup, times
from decent_opt.cli.tables import rounded
from decent_opt.cli.topology_report import in_bytes
from decent_opt.theory.evidence import studies_at
from decent_opt.theory.methods import MEGATRON, Method
from decent_opt.theory.plan import is_suitable
from decent_opt.theory.recommendation import WORTH_IT, Row, best_baseline, default_row, own_baseline
from decent_opt.theory.time import Job

LAYOUTS = {"ranks": "replicated", "hosts": "DDP in host", "shards": "host shards", "world": "fully sharded"}


def ranking(rows: Sequence[Row], show_all: bool = True) -> Table:
    """Return the table of the default and of plain training."""
    baseline = best_baseline(rows)
    default = default_row(rows)
    shortlist = [baseline, own_baseline(rows), default, other_layout(rows)]
    shown = _table(["#", "method", "layout"], ["s/step", "speedup", "memory/GPU", "sent/step"])
    for place, row in enumerate(rows, 1):
        if not row.method.changes_training and (show_all or row in shortlist):
            name = f"{row.method.key} (default)" if row is default else row.method.name
            gain = "out of memory" if row.too_large else speedup(row, baseline)
            sizes = in_bytes(row.needs), in_bytes(row.sent)
            shown.add_row(f"{place}", name, layout(row.method, rows), rounded(row.seconds, 3), gain, *sizes)
    return shown


def layout(method: Method, rows: Sequence[Row]) -> str:
    """Return how one of a plan's methods distributes the model."""
    is_megatron = any(row.method.name == MEGATRON for row in rows)
    return "state shards" if method.shard_state or is_megatron else LAYOUTS[method.mixes]


def changing_rows(rows: Sequence[Row], job: Job, show_all: bool) -> list[Row]:
    """Return the rows that change the training: all, or the best of each algorithm that beats the recommendation."""
    changing = [row for row in rows if row.method.changes_training]
    if show_all:
        return changing
    best: dict[str, Row] = {}
    for row in changing:
        if is_suitable(row, job) and not row.too_large and WORTH_IT * row.to_loss < rows[0].to_loss:
            best.setdefault(row.method.family, row)
    return list(best.values())


def changes(rows: Sequence[Row], wanted: Sequence[Row], job: Job) -> Table:
    """Return the table of methods that change the training, each with the size of its evidence."""
    shown = _table(["#", "method"], ["s/step", "memory/GPU", "tested on", "workers", "steps", "loss gap"])
    for row in wanted:
        estimates = rounded(row.seconds, 3), in_bytes(row.needs)
        shown.add_row(f"{rows.index(row) + 1}", row.method.name, *estimates, *_tested(row, job))
    return shown


def _tested(row: Row, job: Job) -> list[str]:
    """Return the parameters, workers and steps of a method's largest study, and the loss gaps of all its studies.

    Studies with another optimizer than the job's count only if there are no others.
    """
    method = row.method
    found = studies_at(method.key, method.period)
    if row.estimate is None or not found:
        return ["", "", "", "not measured"]
    found = [study for study in found if study.optimizer == job.optimizer] or found
    largest = max(found, key=lambda study: (study.parameters, study.steps, study.workers))
    gaps = sorted(study.loss_gap for study in found)
    gap = " to ".join(dict.fromkeys(f"{gap:+.3f}".replace("-0.000", "+0.000") for gap in (gaps[0], gaps[-1])))
    if largest.period != method.period:
        gap += f"\nat period {largest.period}"
    return [parameter_count(largest.parameters), f"{largest.workers}", f"{largest.steps}", gap]


def evidence(rows: Sequence[Row]) -> Table:
    """Return the table of each method's nearest measured run, and of the speedup that follows from its loss."""
    baseline = best_baseline(rows)
    shown = _table(["#", "layout", "task", "optimizer"], ["parameters", "distance", "sent/step", "to equal loss"])
    for place, row in enumerate(rows, 1):
        nearest = ["not measured", "", "", ""]
        if row.estimate is not None:
            if (run := row.estimate.nearest) is None:
                continue
            nearest = [run.task, run.optimizer, parameter_count(run.parameters), f"{row.estimate.distance:.1f}"]
        gain = to_loss(row, baseline, with_range=True)
        shown.add_row(f"{place}", layout(row.method, rows), *nearest, in_bytes(row.sent), gain)
    return shown


def to_loss(row: Row, baseline: Row, with_range: bool = False) -> str:
    """Return the table cell with a row's speedup over the baseline in time to equal loss."""
    if row.too_large:
        return "out of memory"
    if row.estimate is None:
        return "loss unknown"
    if with_range and row.between is not None:
        least, most = row.between
        if most is not None and most > WORTH_IT * least:
            return f"{rounded(baseline.to_loss / most)}-{rounded(baseline.to_loss / least)}x"
    return times(baseline.to_loss / row.to_loss)


def parameter_count(number: float) -> str:
    """Return a number of parameters, such as 8.03B, 18.5M or 416K."""
    if number >= 1e9:
        return f"{rounded(number / 1e9, 3)}B"
    return f"{rounded(number / 1e6, 3)}M" if number >= 1e6 else f"{rounded(number / 1e3, 3)}K"


def _table(text_columns: Sequence[str], number_columns: Sequence[str]) -> Table:
    table = Table(*text_columns, box=None, pad_edge=False)
    for column in number_columns:
        table.add_column(column, justify="right", no_wrap=True)
    return table
