"""The output of `decent-opt plan`: text and tables, JSON, or a configuration file."""

from __future__ import annotations

import json
import math
import shlex
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import typer
from rich.console import Console
from rich.table import Table

from decent_opt.cli.plan.advice import (
    ENGINES,
    WIDTH,
    command,
    comparison,
    comparison_cost,
    faster_sparse,
    fitted_period,
    host_costs,
    idle_warning,
    launcher_choice,
    launcher_options,
    micro_batch_caveat,
    other_gain,
    other_layout,
    pcie_cost,
    remedy_evidence,
    setup,
    sparse_costs,
    speedup,
    spoken,
    times,
    tradeoff,
    ways_to_fit,
    weight_range,
)
from decent_opt.cli.plan.verdict import costs, headline, on_hosts, verdict_of
from decent_opt.cli.tables import in_bytes, parameter_count, rounded
from decent_opt.config.sources import VARIABLE, short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.evidence import FAR, OTHER, studies_at
from decent_opt.theory.methods import MEGATRON, Method
from decent_opt.theory.plan import is_suitable
from decent_opt.theory.recommendation import (
    ERROR,
    WORTH_IT,
    Row,
    Verdict,
    best_baseline,
    default_row,
    own_baseline,
    verdict,
)
from decent_opt.theory.soonest import Choice, Way
from decent_opt.theory.time import Job

OPTIMIZERS = {"adamw": "AdamW", "sgd": "SGD", "muon": "Muon"}


def show(
    rows: Sequence[Row],
    job: Job,
    memory: float = math.inf,
    show_all: bool = False,
    notes: Sequence[str] = (),
    host_memory: float = math.inf,
    explain: bool = False,
    choice: Choice | None = None,
) -> None:
    """Print the recommendation, its command and a table of the estimates.

    Args:
        memory: The bytes of one GPU.
        show_all: Whether to print every row and the evidence. It implies `explain`.
        notes: The caller's own assumptions.
        host_memory: The free bytes of one host.
        explain: Whether to add the assumptions, and the faster methods that change the training.
        choice: The result of `soonest`. Without it, the first row is recommended.
    """
    best = rows[0]
    choice = choice or _first_row(rows, job)
    is_first_row = choice.best.row is best
    explain = explain or show_all
    _say(headline(choice, rows))
    if (line := _recommended_command(choice, rows)) is not None:
        typer.echo(textwrap.indent(line, "  "))
        _say(setup(choice.best.row.method, choice.best.job))
        _say(host_costs(choice.best.row, choice.best.job))
        _say(costs(choice))
    if line is not None and is_first_row:
        _say(other_gain(rows, job), comparison_cost(rows, job))
        _say(idle_warning(rows), remedy_evidence(rows, job))
    _say(ways_to_fit(rows, job, memory, host_memory))
    typer.echo()
    _print(ranking(rows, show_all, choice) if explain else _overview(rows, choice))
    typer.echo()
    _say(_accuracy(rows), "" if job.activations else "Memory excludes activations (--activations).")
    if is_first_row and best_baseline(rows) is own_baseline(
        rows
    ):  # The first line's speedup depends on the micro-batches.
        _say(micro_batch_caveat(rows, job))
    _say(comparison(best, job) if is_first_row else "")
    if not explain:
        _say("--explain adds the assumptions, and any faster methods that change the training.")
        return
    _say(tradeoff(rows))
    typer.echo("\nAssumptions:")
    for sentence in filter(None, [*_assumptions(rows, job, memory), *notes]):
        typer.echo(textwrap.fill(f"* {sentence}", WIDTH, subsequent_indent="  ", break_on_hyphens=False))
    _show_changes(rows, job, show_all)
    _show_outside_steps(rows, rows if show_all else [*_shortlist(rows), *changing_rows(rows, job, False)], job)
    if show_all:
        _show_details(rows)


def show_command(row: Row, rows: Sequence[Row], job: Job) -> None:
    """Print how to start one row, and its estimates."""
    method = row.method
    typer.echo()
    if (line := _command_of(row, rows, job)) is None:
        _say(f"{method.name} needs a change to your script, and has no command.", _estimates(row))
        if method.key == "blocks":
            _say("`decent-opt run --config blocks` needs no change, but is not estimated here: docs/papers.md.")
        return
    typer.echo(f"{method.name}:\n{textwrap.indent(line, '  ')}")
    _say(setup(method, job))
    _say(_estimates(row), fitted_period(method))
    _say(sparse_costs(row) if method.is_sparse else "")
    if row is not rows[0]:
        _say(host_costs(row, job), pcie_cost(row))


def _estimates(row: Row) -> str:
    text = (
        f"Estimated: {rounded(row.seconds, 3)} s per step, {in_bytes(row.needs)} of memory per GPU, "
        f"{in_bytes(row.sent)} sent per step."
    )
    return f"{text} It would fit only with {row.too_large}." if row.too_large else text


def _command_of(row: Row, rows: Sequence[Row], job: Job) -> str | None:
    method = row.method
    if method.local_adamw or not (method.options or method.baseline):
        return None
    return command(method, job, always=any(other.steps_aside for other in rows))


def _first_row(rows: Sequence[Row], job: Job) -> Choice:
    return Choice(Way(job, rows[0]), Way(job, rows[0]))


def _recommended_command(choice: Choice, rows: Sequence[Row]) -> str | None:
    job = choice.best.job
    if choice.best.row is not rows[0]:
        return command(choice.best.row.method, job)
    found = verdict(rows)
    if found is Verdict.NOTHING_FITS:
        return None
    return command(rows[0].method, job, compare=found is Verdict.UNDECIDED and not rows[0].compares)


def _accuracy(rows: Sequence[Row]) -> str:
    error = f"Step times are estimates that can be off by {ERROR:.0%}"
    if own_baseline(rows).method.sharded or best_baseline(rows).method.sharded:
        return f"{error} or more: those of sharded models are unverified."
    return f"{error}."


def _assumptions(rows: Sequence[Row], job: Job, memory: float) -> list[str]:
    """Return the sentences that explain the first table. Those that do not apply may be empty."""
    own = own_baseline(rows)
    baseline = best_baseline(rows)
    default = default_row(rows)
    gain = f"Speedup is over {spoken(baseline.method, job)}"
    if baseline is not own and not own.too_large:
        gain += f"; the run report and --compare use {spoken(own.method, job)}"
    legend = [_describe(job, memory), f"{gain}.", pcie_cost(rows[0])]
    if baseline is not own:
        legend.append(micro_batch_caveat(rows, job))
    if math.isfinite(memory):  # CPUs use gloo, which is not measured.
        legend.append(launcher_choice(rows))
    if default is not None and default.steps_aside:
        legend.append("The default's row is with compression, as with --config allreduce.")
    if job.optimizer == "muon":
        legend.append("With Muon, plain FSDP and HSDP may send far more or less.")
    if job.uses_megatron:
        legend.append("Megatron is assumed to overlap its collectives, and to use only data parallelism.")
    if job.shard_group_size not in (None, job.gpus_per_host):
        legend.append(f"Host shards span {job.shard_group_size} GPUs, between which nothing is compressed.")
    return [*legend, weight_range(rows, job)]


def _show_changes(rows: Sequence[Row], job: Job, show_all: bool) -> None:
    wanted = changing_rows(rows, job, show_all)
    if not wanted:
        return
    typer.echo("\nMethods that change the training (tested only on small models, so check the loss on yours):")
    _print(changes(rows, wanted, job))
    _say(
        '"tested on" (parameters), "workers" and "steps" describe the largest test. "loss gap" is the final '
        "cross-entropy minus DDP's, over all tests."
    )
    for row in wanted:
        _say(_other_period(row, rows, job))
    _say(_caveat_of_local_steps(job) if show_all else "")


def _show_outside_steps(rows: Sequence[Row], wanted: Sequence[Row], job: Job) -> None:
    if job.single_host:
        return
    typer.echo("\nMinutes on the network for a start and for each save, with local disks and with shared storage:")
    shown = _table(["method", "layout"], ["start, local", "shared", "save, local", "shared"])
    for row in wanted:
        minutes = (f"{seconds / 60:.1f}" for seconds in vars(row.outside_steps).values())
        shown.add_row(_name(row, rows), layout(row.method, rows), *minutes)
    _print(shown)


def _other_period(row: Row, rows: Sequence[Row], job: Job) -> str:
    """Return a note if a row's loss gap comes from tests with another period than its own, and otherwise ""."""
    period = row.method.period
    found = studies_at(row.method.key, period, job.optimizer)
    if row.estimate is None or not found or found[0].period == period:
        return ""
    return (
        f"Row {rows.index(row) + 1} was not tested at period {period}, so it shows the tests at period "
        f"{found[0].period}."
    )


def _caveat_of_local_steps(job: Job) -> str:
    if job.single_host:
        return "On one host, cpd and pd send through CPU memory, at a speed that is a guess."
    if job.optimizer == "muon":
        return "With Muon, local steps raise the loss, so the tests of cpd and pd do not apply."
    return ""


def _show_details(rows: Sequence[Row]) -> None:
    typer.echo()
    for remedy in dict.fromkeys(row.too_large for row in rows if row.too_large):
        places = [str(place) for place, row in enumerate(rows, 1) if row.too_large == remedy]
        _say(f"Row{'s' * (len(places) > 1)} {', '.join(places)} would fit with {remedy}.")
    _say("blocks is estimated only as a DDP hook. With FSDP2, it usually sends more than the default.")
    typer.echo("\nEach row's test that is most like your job, and the speedup in time to reach the same loss:")
    _print(evidence(rows))
    _say(
        '"distance" is how much the test differs from your job. It adds 1 for each factor of 10 in parameters, steps, '
        f"workers and period, and {OTHER:g} each for another optimizer and for fine-tuning versus pretraining. Above "
        f"{FAR:g}, the speedup is only a guess, and its range covers all tests of the method."
    )


def wrapped(text: str) -> str:
    """Return the text in lines of at most `WIDTH` columns."""
    return textwrap.fill(text, WIDTH, break_on_hyphens=False)


def _describe(job: Job, memory: float) -> str:
    """Return the job as the planner understood it."""
    parts = {"active": job.active_parameters, "in LoRA adapters": job.adapters}
    counts = ", ".join(f"{parameter_count(count)} {name}" for name, count in parts.items() if count)
    size = f"{parameter_count(job.parameters)} parameters" + (f" ({counts})" if counts else "")
    optimizer = "8-bit AdamW" if job.eight_bit else OPTIMIZERS[job.optimizer]
    engine = ENGINES[job.engine] if job.must_shard else "DDP or FSDP2"
    if job.offload:
        engine += " with offloading"
    hosts = f"1 host x {job.workers}" if job.single_host else f"{job.hosts} hosts x {job.gpus_per_host}"
    devices = "CPU" if math.isinf(memory) else f"GPU ({in_bytes(memory)})"
    batches = f" in {job.accumulation} micro-batches" if job.accumulation > 1 else ""
    return (
        f"{size}, {job.precision}, {optimizer}, {engine}; {hosts} {devices}; "
        f"{rounded(job.step, 3)} s of compute per step{batches}."
    )


def as_data(rows: Sequence[Row], job: Job, choice: Choice | None = None) -> dict[str, Any]:
    """Return the plan for `--json`, with times in seconds and sizes in bytes."""
    choice = choice or _first_row(rows, job)
    ways = {"best": choice.best, "all_hosts_unchanged": choice.unchanged, "fewest_hosts": choice.fewest}
    warning = f"{idle_warning(rows)} {remedy_evidence(rows, job)}".strip()
    return {
        "answer": choice.best.row.method.name,
        "recommendation": headline(choice, rows),
        "verdict": verdict_of(choice, rows).value,
        "costs": costs(choice) or None,
        "ways": {name: way and _way_as_data(way) for name, way in ways.items()},
        "launcher_compares": any(row.compares for row in rows),
        "error": ERROR,
        "command": _recommended_command(choice, rows),
        "baseline": best_baseline(rows).method.name,
        "own_baseline": own_baseline(rows).method.name,
        "tradeoff": tradeoff(rows) or None,
        "caveat": micro_batch_caveat(rows, job) or None,
        "warning": warning if warning and choice.best.row is rows[0] else None,  # It is about the first row.
        "job": vars(job),
        "rows": [
            {
                "method": row.method.name,
                "layout": layout(row.method, rows),
                "default": row is default_row(rows),
                "changes_training": row.method.changes_training,
                "period": row.method.period,
                "seconds_per_step": row.seconds,
                "seconds_outside_steps": vars(row.outside_steps),
                "training_share": row.trains,
                "time_to_loss_over_ddp": row.to_loss if row.estimate else None,
                "time_to_loss_between": row.between,
                "memory_bytes": round(row.method.memory),
                "gpu_memory_bytes": round(row.needs),
                "would_fit": row.too_large or None,
                "bytes_per_step": round(row.sent),
                "bytes_per_step_between": row.sent_between and [round(sent) for sent in row.sent_between],
                "host_memory_bytes": round(row.host_bytes),
                "pcie_seconds_per_step": row.pcie_seconds,
                "workers": "gpus" if row.method.mixes in ("ranks", "world") else "hosts",
                "sharded": row.method.sharded,
                "nearest_run": vars(row.estimate.nearest) if row.estimate and row.estimate.nearest else None,
                "distance": row.estimate.distance if row.estimate else None,
                "config": row.method.options or None,
                "command": _command_of(row, rows, job),
            }
            for row in rows
        ],
    }


def _way_as_data(way: Way) -> dict[str, Any]:
    return {
        "method": way.row.method.name,
        "hosts": way.hosts,
        "seconds_per_step": way.row.seconds,
        "steps_factor": way.steps_factor,
        "seconds_to_loss": way.seconds,
    }


def _say(*sentences: str) -> None:
    """Print the sentences that are not empty as one paragraph."""
    if text := " ".join(filter(None, sentences)):
        typer.echo(wrapped(text))


def _print(table: Table) -> None:
    Console(width=WIDTH, markup=False, emoji=False).print(table)


# -- tables ------------------------------------------------------------------------------------------------------------

LAYOUTS = {"ranks": "replicated", "hosts": "DDP in host", "shards": "host shards", "world": "fully sharded"}


def _overview(rows: Sequence[Row], choice: Choice) -> Table:
    """Return the short table of the verdict, the fewest hosts, the default and plain training."""
    shown = _table(["method", "layout"], ["s/step", "memory/GPU", "sent/step"])
    lines = [*((_name(row, rows), row) for row in _shortlist(rows)), *_other_ways(choice)]
    for name, row in sorted(lines, key=lambda line: line[1].method is not choice.best.row.method):
        seconds = "out of memory" if row.too_large else rounded(row.seconds, 3)
        shown.add_row(name, layout(row.method, rows), seconds, in_bytes(row.needs), in_bytes(row.sent))
    return shown


def ranking(rows: Sequence[Row], show_all: bool = True, choice: Choice | None = None) -> Table:
    """Return the table of the default and of plain training, with speedups and the numbers that `--row` takes."""
    baseline = best_baseline(rows)
    wanted = rows if show_all else _shortlist(rows)
    shown = _table(["#", "method", "layout"], ["s/step", "speedup", "memory/GPU", "sent/step"])
    for name, row in _other_ways(choice) if choice else ():
        if not row.method.changes_training:
            sizes = in_bytes(row.needs), in_bytes(row.sent)
            shown.add_row("", name, layout(row.method, rows), rounded(row.seconds, 3), speedup(row, baseline), *sizes)
    for place, row in enumerate(rows, 1):
        if row in wanted and not row.method.changes_training:
            gain = "out of memory" if row.too_large else speedup(row, baseline)
            sizes = in_bytes(row.needs), in_bytes(row.sent)
            shown.add_row(f"{place}", _name(row, rows), layout(row.method, rows), rounded(row.seconds, 3), gain, *sizes)
    return shown


def _other_ways(choice: Choice) -> list[tuple[str, Row]]:
    """Return the names and rows of the verdict and of the fewest hosts, unless they are the plan's first row."""
    found = {}
    for way in (choice.best, choice.fewest):
        if way is not None and way.row is not choice.unchanged.row:
            where = "" if way.hosts == choice.unchanged.hosts else f" on {on_hosts(way)}"
            row = replace(way.row, sent=0.0) if way.hosts == 1 else way.row  # Nothing leaves the host.
            found[f"{way.row.method.key if way.row.method.is_default else way.row.method.name}{where}"] = row
    return list(found.items())


def _shortlist(rows: Sequence[Row]) -> list[Row]:
    wanted = [best_baseline(rows), own_baseline(rows), default_row(rows), other_layout(rows)]
    return [row for row in rows if row in wanted]


def _name(row: Row, rows: Sequence[Row]) -> str:
    return f"{row.method.key} (default)" if row is default_row(rows) else row.method.name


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
    wanted = [*best.values(), faster_sparse(rows)]
    return [row for row in changing if row in wanted]


def changes(rows: Sequence[Row], wanted: Sequence[Row], job: Job) -> Table:
    """Return the table of methods that change the training, each with the size of its evidence."""
    shown = _table(["#", "method"], ["s/step", "memory/GPU", "tested on", "workers", "steps", "loss gap"])
    for row in wanted:
        estimates = "too big" if row.too_large else rounded(row.seconds, 3), in_bytes(row.needs)
        shown.add_row(f"{rows.index(row) + 1}", row.method.name, *estimates, *_tested(row, job))
    return shown


def _tested(row: Row, job: Job) -> list[str]:
    """Return the parameters, workers and steps of a method's largest study, and the loss gaps of all its studies."""
    method = row.method
    found = studies_at(method.key, method.period, job.optimizer)
    if row.estimate is None or not found:
        return ["", "", "", "not measured"]
    largest = max(found, key=lambda study: (study.parameters, study.steps, study.workers))
    gaps = sorted(study.loss_gap for study in found)
    gap = " to ".join(dict.fromkeys(f"{gap:+.3f}".replace("-0.000", "+0.000") for gap in (gaps[0], gaps[-1])))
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
            ends = (times(baseline.to_loss / end).removesuffix("x") for end in (most, least))
            return "-".join(dict.fromkeys(ends)) + "x"
    return times(baseline.to_loss / row.to_loss)


def _table(text_columns: Sequence[str], number_columns: Sequence[str]) -> Table:
    table = Table(*text_columns, box=None, pad_edge=False)
    for column in number_columns:
        table.add_column(column, justify="right", no_wrap=True)
    return table


# -- the file of --write -----------------------------------------------------------------------------------------------

# What `decentralize` needs besides the options when hosts are the workers: docs/local-steps.md.
LAYOUT_ARGUMENTS = {"ranks": [], "hosts": ["hosts=hosts"], "shards": ["mesh=mesh"]}


def write_row(row: Row, path: Path, trainer: bool = False) -> str:
    """Write a row's configuration to a new file, and return a message that says how to use it.

    Args:
        trainer: Whether the script uses the Trainer, Accelerate or DeepSpeed, for which the launcher can shard state.

    Raises:
        ConfigError: If the file exists, cannot be written, or has an unknown suffix.
    """
    uses_launcher = not row.method.local_adamw and (trainer or not row.method.shard_state)
    options = launcher_options(row.method) if uses_launcher else row.method.options
    if path.suffix.lower() not in (".json", ".yaml", ".yml"):
        raise ConfigError(f"--write must end in .json, .yaml or .yml, got {short_repr(str(path))}")
    if not options:
        return "\n" + wrapped(f"{row.method.name} has nothing to configure, so {path} was not written.")
    lines = [f"{name}: {json.dumps(value)}\n" for name, value in options.items()]
    text = json.dumps(options, indent=2) + "\n" if path.suffix.lower() == ".json" else "".join(lines)
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except (OSError, ValueError) as error:  # ValueError: a null in the path
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"--write must be a new file, got {short_repr(str(path))}: {reason}") from None
    quoted = shlex.quote(str(path))
    if uses_launcher:
        return f"\nWrote {path}. Use it with:\n  decent-opt run --config {quoted} -- torchrun ... train.py"
    arguments = ", ".join(["model", "optimizer", *LAYOUT_ARGUMENTS[row.method.mixes]])
    call = "DecentTrainer(..., optimizers=(optimizer, None))" if trainer else f"decentralize({arguments})"
    base = " with LocalAdamW" if row.method.local_adamw else ""
    return (
        f"\nWrote {path}.\nCall {call}{base}, and start the script with:\n  {VARIABLE}={quoted} torchrun ... train.py"
    )
