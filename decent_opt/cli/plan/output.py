"""The output of `decent-opt plan`: text and tables, JSON, or a configuration file."""

from __future__ import annotations

import json
import math
import shlex
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import typer
from rich.console import Console
from rich.table import Table

from decent_opt.cli.plan.advice import (
    answer,
    command,
    describe,
    full_memories,
    hours,
    memory_needs,
    name,
    near_misses,
    notes,
    options,
    passed_over,
    spoken,
    ways_to_fit,
)
from decent_opt.cli.plan.cheaper import sooner_on_one_host
from decent_opt.cli.plan.job import Scenario
from decent_opt.cli.tables import in_bytes, parameter_count, rounded
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.planner.job import Job
from decent_opt.planner.message_sizes import learning_rate
from decent_opt.planner.plan import ERROR, Row, fastest

WIDTH = 100  # columns of everything that `decent-opt plan` prints


def show(rows: Sequence[Row], scenario: Scenario, show_all: bool = False, explain: bool = False) -> None:
    """Print the recommendation, its command and a table of the estimates."""
    job = scenario.job
    cheaper = sooner_on_one_host(rows, scenario)
    _say(answer(rows, scenario, cheaper))
    if rows[0].fits:
        _show_command(rows[0], rows, scenario)
    else:
        _say(ways_to_fit(rows, scenario, cheaper))
    missed = near_misses(rows, scenario) if rows[0].fits else {}
    for advice in missed.values():
        _say(advice)
    if cheaper:
        typer.echo("\nCheaper settings for one host, with the same batch and steps:")
        _list(map(describe, cheaper))

    shown = rows if show_all else _shortlist(rows, job, missed)
    cells = (_cells(row, scenario) for row in shown)
    typer.echo()
    _show_table(rows, shown, ["s/step", "steps", "hours", "GPU memory", "host RAM", "sent/step"], cells)
    typer.echo()
    _say(
        f"All figures are calculated. No GPU cluster was timed, and step times can be off by {ERROR:.0%} or more.",
        "" if job.activations else "Memory excludes activations (--activations).",
    )
    _say(scenario.source)
    _say(passed_over(rows, shown))
    if not explain:
        _say("--row N prints a row's command, --all lists all rows, and --explain adds the assumptions.")
        return
    _list(_assumptions(scenario))
    if job.hosts > 1:
        typer.echo("\nMinutes on the network for a start and for each save, with local disks and with shared storage:")
        minutes = ([f"{seconds / 60:.1f}" for seconds in vars(row.outside_steps).values()] for row in shown)
        _show_table(rows, shown, ["start, local", "shared", "save, local", "shared"], minutes)


def show_row(row: Row, rows: Sequence[Row], scenario: Scenario) -> None:
    """Print one row's estimates, and how to start it."""
    full = " or the ".join(full_memories(row, scenario.processor))
    _say(
        f"Row {rows.index(row) + 1} is {spoken(row, scenario.job)}, {row.method.layout.value}:",
        f"an estimated {rounded(row.seconds, 3)} s per step, with {memory_needs(row)}.",
        "" if row.fits else f"That does not fit the {full}.",
    )
    _show_command(row, rows, scenario)


def _show_command(row: Row, rows: Sequence[Row], scenario: Scenario) -> None:
    typer.echo(textwrap.indent(command(row, rows, scenario), "  "))
    for note in notes(row, scenario):
        _say(note)


def _shortlist(rows: Sequence[Row], job: Job, missed: Iterable[Row]) -> list[Row]:
    """Return the answer, the rows on all hosts, the best plain one, and the best one on the fewest hosts that fit.

    Rows that do not fit are included only if they may explain why the answer is plain, or are among the near misses.
    """
    fewest = min((row.job.hosts for row in rows if row.fits), default=0)
    rivals = [
        fastest(row for row in rows if row.job.hosts == fewest),
        fastest(row for row in rows if row.method.is_plain),
    ]
    on_all_hosts = [row for row in rows if row.job.hosts == job.hosts and (row.fits or rows[0].method.is_plain)]
    return [row for row in rows if row in (rows[0], *missed, *on_all_hosts, *rivals)]


def _cells(row: Row, scenario: Scenario) -> list[str]:
    extra_steps = f"+{row.steps_factor - 1:.0%}" if row.method.changes_training else ""
    total = hours(row)
    if math.isinf(row.steps_factor):
        extra_steps = total = "?"
    if full := full_memories(row, scenario.processor):
        total = f"{'both' if len(full) > 1 else full[0]} full"
    sizes = (in_bytes(nbytes) if nbytes else "" for nbytes in (row.gpu_bytes, row.host_bytes, row.sent))
    return [rounded(row.seconds, 3), extra_steps, total, *sizes]


def _show_table(rows: Sequence[Row], shown: Sequence[Row], columns: Sequence[str], cells: Iterable[list[str]]) -> None:
    table = Table("#", "method", "layout", box=None, pad_edge=False)
    for column in ("hosts", *columns):
        table.add_column(column, justify="right", no_wrap=True)
    for row, figures in zip(shown, cells, strict=True):
        table.add_row(f"{rows.index(row) + 1}", name(row), row.method.layout.value, f"{row.job.hosts}", *figures)
    Console(width=WIDTH, markup=False, emoji=False).print(table)


def _assumptions(scenario: Scenario) -> Iterator[str]:
    job, link = scenario.job, scenario.link
    parts = {"active": job.active_parameters, "in LoRA adapters": job.adapters}
    counts = "".join(f", {parameter_count(count)} {kind}" for kind, count in parts.items() if count)
    yield (
        f"{parameter_count(job.parameters)} parameters{counts}, {job.precision}; {job.steps} steps, each with "
        f"{rounded(job.step, 3)} s of compute in {job.accumulation} micro-batch{'es' * (job.accumulation > 1)}."
    )
    yield f"The learning rate is {learning_rate(job):g}, and the weights' root mean square {job.weight_rms:g}."
    if job.hosts > 1 and link.limit(job.gpus_per_host) < link.rate:
        yield f"At this latency, TCP's window limits each connection to {rounded(8e-6 * link.limit(1))} Mbit/s."
    yield from scenario.assumptions


def wrapped(text: str) -> str:
    """Return the text in lines of at most `WIDTH` columns."""
    return textwrap.fill(text, WIDTH, break_on_hyphens=False)


def _list(items: Iterable[str]) -> None:
    for item in items:
        typer.echo(textwrap.fill(f"* {item}", WIDTH, subsequent_indent="  ", break_on_hyphens=False))


def _say(*sentences: str) -> None:
    """Print the sentences that are not empty as one paragraph."""
    if text := " ".join(filter(None, sentences)):
        typer.echo(wrapped(text))


def as_data(rows: Sequence[Row], scenario: Scenario) -> dict[str, Any]:
    """Return the plan for `--json`, with times in seconds and sizes in bytes. The first row is the answer."""
    best = rows[0]
    cheaper = sooner_on_one_host(rows, scenario)
    return {
        "answer": name(best) if best.fits else None,
        "recommendation": answer(rows, scenario, cheaper),
        "command": command(best, rows, scenario) if best.fits else None,
        "cheaper_settings": [
            {"flags": one.flags, "risk": one.risk, "seconds": one.row.seconds_to_loss} for one in cheaper
        ],
        "job": vars(scenario.job),
        "rows": [
            {
                "method": name(row),
                "layout": row.method.layout.value,
                "hosts": row.job.hosts,
                "period": row.method.period,
                "seconds_per_step": row.seconds,
                "seconds_outside_steps": vars(row.outside_steps),
                "steps_factor": row.steps_factor if math.isfinite(row.steps_factor) else None,
                "seconds_to_loss": row.seconds_to_loss if math.isfinite(row.steps_factor) else None,
                "bytes_per_step": round(row.sent),
                "gpu_memory_bytes": round(row.gpu_bytes),
                "host_memory_bytes": round(row.host_bytes),
                "fits": row.fits,
                "config": options(row) or None,
                "command": command(row, rows, scenario),
            }
            for row in rows
        ],
    }


def write_row(row: Row, path: Path) -> str:
    """Write a row's options to a new file, and return a message that says how to use it.

    Raises:
        ConfigError: If the file exists, cannot be written, or has an unknown suffix.
    """
    if path.suffix.lower() not in (".json", ".yaml", ".yml"):
        raise ConfigError(f"--write must end in .json, .yaml or .yml, got {short_repr(str(path))}")
    if row.method.is_plain:
        return "\n" + wrapped(f"Plain training has nothing to configure, so {path} was not written.")
    lines = [f"{option}: {json.dumps(value)}\n" for option, value in options(row).items()]
    text = json.dumps(options(row), indent=2) + "\n" if path.suffix.lower() == ".json" else "".join(lines)
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except (OSError, ValueError) as error:  # ValueError: a null in the path
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"--write must be a new file, got {short_repr(str(path))}: {reason}") from None
    return f"\nWrote {path}. Use it with:\n  decent-opt run --config {shlex.quote(str(path))} -- torchrun ... train.py"
