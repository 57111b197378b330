"""What `decent-opt plan` prints: the recommendation and its command, the estimates, and the other methods."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from typing import Any

import typer
from rich.console import Console
from rich.table import Table

from decent_opt.cli.plan_advice import (
    answer,
    comparison,
    comparison_cost,
    host_costs,
    idle_warning,
    micro_batch_caveat,
    other_gain,
    spoken,
    tradeoff,
    ways_to_fit,
    weight_range,
)
from decent_opt.cli.plan_command import ENGINES, WIDTH, command, setup
from decent_opt.cli.plan_tables import changes, changing_rows, evidence, layout, parameter_count, ranking
from decent_opt.cli.tables import rounded
from decent_opt.cli.topology_report import in_bytes
from decent_opt.theory.evidence import FAR, OTHER
from decent_opt.theory.recommendation import ERROR, Row, Verdict, best_baseline, default_row, own_baseline, verdict
from decent_opt.theory.time import Job

OPTIMIZERS = {"adamw": "AdamW", "sgd": "SGD", "muon": "Muon"}


def show(
    rows: Sequence[Row],
    job: Job,
    memory: float = math.inf,
    show_all: bool = False,
    notes: Sequence[str] = (),
    host_memory: float = math.inf,
) -> None:
    """Print the recommendation and the estimates behind it.

    Args:
        memory: The bytes of one GPU.
        show_all: Whether to print every row and the evidence.
        notes: Sentences to add below the first table.
        host_memory: The free bytes of one host.
    """
    best = rows[0]
    _say(answer(rows, job))
    if (line := _recommended_command(rows, job)) is not None:
        typer.echo(textwrap.indent(line, "  "))
        _say(other_gain(rows, job), comparison_cost(rows, job), micro_batch_caveat(rows, job))
        _say(setup(best.method, job), host_costs(best, job))
        _say(tradeoff(rows))
        _say(idle_warning(best))
        _say(comparison(best, job))
    _say(ways_to_fit(rows, job, memory, host_memory))
    typer.echo(f"\n{wrapped(_describe(job, memory))}")
    _print(ranking(rows, show_all))
    _say(*_legend(rows, job), *notes)
    _show_changes(rows, job, show_all)
    if show_all:
        _show_details(rows)


def show_command(row: Row, rows: Sequence[Row], job: Job) -> None:
    """Print how to start one row."""
    method = row.method
    typer.echo()
    if (line := _command_of(row, rows, job)) is None:
        _say(f"{method.name} needs a change to your script, and has no command.")
        return
    typer.echo(f"{method.name}:\n{textwrap.indent(line, '  ')}")
    _say(setup(method, job), f"It would fit only with {row.too_large}." if row.too_large else "")


def _command_of(row: Row, rows: Sequence[Row], job: Job) -> str | None:
    method = row.method
    if method.local_adamw or not (method.options or method.baseline):
        return None
    return command(method, job, always=any(other.steps_aside for other in rows))


def _recommended_command(rows: Sequence[Row], job: Job) -> str | None:
    found = verdict(rows)
    return None if found is Verdict.NOTHING_FITS else command(rows[0].method, job, compare=found is Verdict.UNDECIDED)


def _legend(rows: Sequence[Row], job: Job) -> list[str]:
    """Return the sentences that explain the first table."""
    own = own_baseline(rows)
    baseline = best_baseline(rows)
    default = default_row(rows)
    error = f"Step times are estimates that can be off by {ERROR:.0%}"
    if own.method.sharded or baseline.method.sharded:
        error += ", or more, because those of sharded models are unverified"
    gain = f"Speedup is over {spoken(baseline.method, job)}"
    if baseline is not own and not own.too_large:
        gain += f", the best plain layout; the run report and --compare use {spoken(own.method, job)}"
    legend = [f"{error}.", f"{gain}."]
    if default is not None and default.steps_aside:
        legend.append("The default's row is with compression, as with --config allreduce.")
    if not job.activations:
        legend.append("Memory excludes activations (--activations).")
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
    typer.echo("\nMethods that change the training (never recommended; their loss was tested only on small models):")
    _print(changes(rows, wanted, job))
    _say(
        "Each row shows its largest test, and its tests' range of final cross-entropy minus DDP's.",
        _caveat_of_local_steps(job) if show_all else "",
    )


def _caveat_of_local_steps(job: Job) -> str:
    if job.single_host:
        return "On one host, onebit, cpd and pd send through CPU memory, at a speed that is a guess."
    if job.eight_bit:
        return "onebit, cpd and pd cannot correct 8-bit Adam's moments, so their tests do not apply."
    if job.optimizer == "muon":
        return "With Muon, local steps raise the loss, so the tests of onebit, cpd and pd do not apply."
    return ""


def _show_details(rows: Sequence[Row]) -> None:
    typer.echo()
    for remedy in dict.fromkeys(row.too_large for row in rows if row.too_large):
        places = [str(place) for place, row in enumerate(rows, 1) if row.too_large == remedy]
        _say(f"Row{'s' * (len(places) > 1)} {', '.join(places)} would fit with {remedy}.")
    typer.echo("The measured run that is closest to your job, and the speedup if your loss behaves like its:")
    _print(evidence(rows))
    _say(
        f"Distance adds the orders of magnitude in parameters, steps, workers and period, plus {OTHER:g} each for "
        f"another optimizer and for fine-tuning versus pretraining. Above {FAR:g}, the speedup is extrapolated, and "
        "its range covers all runs of the method."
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


def as_data(rows: Sequence[Row], job: Job) -> dict[str, Any]:
    """Return the plan for `--json`, with times in seconds and sizes in bytes."""
    return {
        "answer": rows[0].method.name,
        "recommendation": answer(rows, job),
        "verdict": verdict(rows).value,
        "error": ERROR,
        "command": _recommended_command(rows, job),
        "baseline": best_baseline(rows).method.name,
        "own_baseline": own_baseline(rows).method.name,
        "tradeoff": tradeoff(rows) or None,
        "caveat": micro_batch_caveat(rows, job) or None,
        "warning": idle_warning(rows[0]) or None,
        "job": vars(job),
        "rows": [
            {
                "method": row.method.name,
                "layout": layout(row.method, rows),
                "default": row is default_row(rows),
                "changes_training": row.method.changes_training,
                "seconds_per_step": row.seconds,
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


def _say(*sentences: str) -> None:
    """Print the sentences that are not empty as one paragraph."""
    if text := " ".join(filter(None, sentences)):
        typer.echo(wrapped(text))


def _print(table: Table) -> None:
    Console(width=WIDTH, markup=False, emoji=False).print(table)
