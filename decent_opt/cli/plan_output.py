"""What `decent-opt plan` prints: the recommendation, its command, a table of estimates, and the evidence."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import typer
from rich.console import Console
from rich.table import Table

from decent_opt.cli.plan_advice import host_costs, idle_warning, tradeoff, weight_range
from decent_opt.cli.plan_command import ENGINES, WIDTH, command, setup
from decent_opt.cli.tables import rounded
from decent_opt.cli.topology_report import in_bytes
from decent_opt.theory.evidence import FAR, OTHER
from decent_opt.theory.methods import BF16_HOOK, Method, methods
from decent_opt.theory.plan import (
    CLEARLY_FASTER,
    WORTH_IT,
    Row,
    best_baseline,
    default_row,
    is_suitable,
    memory_per_gpu,
)
from decent_opt.theory.time import Job
from decent_opt.theory.workload import ModelShape

SHORT_TABLE = 5  # rows without --all
TRIAL = 10  # a trial run has this many times fewer steps than the whole run
OPTIMIZERS = {"adamw": "AdamW", "sgd": "SGD", "muon": "Muon"}
LAYOUTS = {"ranks": "replicated", "hosts": "DDP in host", "shards": "host shards", "world": "fully sharded"}


def show(
    rows: Sequence[Row], job: Job, memory: float = math.inf, show_all: bool = False, notes: Sequence[str] = ()
) -> None:
    """Print the recommendation and the estimates behind it.

    Args:
        memory: The bytes of one GPU.
        show_all: Whether to print every row and the evidence.
        notes: Sentences to add below the table.
    """
    best = rows[0]
    typer.echo(wrapped(answer(rows, job)))
    if best.too_large:
        ways = [best.too_large, *_cheaper_training(best, job, memory)]
        typer.echo(wrapped(f"It would fit with {', or with '.join(ways)}."))
    else:
        typer.echo(textwrap.indent(command(best.method, job), "  "))
        advice = [setup(best.method, job), tradeoff(rows), host_costs(best), idle_warning(best), comparison(best, job)]
        for sentence in filter(None, [*advice, _missed_gain(rows, job, memory)]):
            typer.echo(wrapped(sentence))
    typer.echo(f"\n{wrapped(_describe(job, memory))}\n")
    _print(ranking(rows, show_all))
    baseline = _spoken(best_baseline(rows).method)
    legend = [f"All figures are estimates. Speedup is in time to equal loss, over {baseline}."]
    if not job.activations:
        legend.append("Memory excludes activations (--activations).")
    if job.single_host:
        legend.append("On one host, onebit, cpd and pd send through CPU memory and are not recommended.")
    elif job.eight_bit:
        legend.append("onebit, cpd and pd cannot correct 8-bit Adam's moments, so they are not recommended.")
    elif job.optimizer == "muon":
        legend.append("With Muon, local steps raise the loss, and plain FSDP and HSDP may send far more or less.")
    if not best.too_large and any(not row.too_large for row in _faster(rows, job)):
        legend.append(f"A choice with other costs is recommended only if it is {CLEARLY_FASTER:g}x as fast.")
    if job.shard_group_size not in (None, job.gpus_per_host):
        legend.append(f"Host shards span {job.shard_group_size} GPUs, between which nothing is compressed.")
    typer.echo("\n" + wrapped(" ".join(filter(None, [*legend, weight_range(rows, job), *notes]))))
    if show_all:
        _show_details(rows)


def _show_details(rows: Sequence[Row]) -> None:
    typer.echo("Rows that need a hook or LocalAdamW in the script are never recommended, except the bf16 hook.\n")
    for remedy in dict.fromkeys(row.too_large for row in rows if row.too_large):
        places = [str(place) for place, row in enumerate(rows, 1) if row.too_large == remedy]
        typer.echo(wrapped(f"Row{'s' * (len(places) > 1)} {', '.join(places)} would fit with {remedy}."))
    typer.echo("\nThe measured run that is closest to your job, for each method's loss:\n")
    _print(evidence(rows))
    distance = (
        f"Distance adds the orders of magnitude in parameters, steps, workers and period, plus {OTHER:g} each for "
        f"another optimizer and for fine-tuning versus pretraining. Above {FAR:g}, the speedup is extrapolated, and "
        "its range covers all runs of the method."
    )
    typer.echo("\n" + wrapped(distance))


def wrapped(text: str) -> str:
    """Return the text in lines of at most `WIDTH` columns."""
    return textwrap.fill(text, WIDTH, break_on_hyphens=False)


def answer(rows: Sequence[Row], job: Job) -> str:
    """Return the recommendation as one line."""
    best = rows[0]
    name = _spoken(best.method)
    if best.method.quantized and best.method.mixes == "shards":  # Its name alone reads like the default's.
        group = "host" if job.shard_group_size in (None, job.gpus_per_host) else f"{job.shard_group_size} GPUs"
        name += f" with one replica per {group}"
    if best.too_large:
        on_host = f" and {in_bytes(best.host_bytes)} per host" if best.host_bytes else ""
        return f"Nothing fits: even {name} needs an estimated {in_bytes(best.needs)} per GPU{on_host}."
    if best.method.baseline:
        faster = _faster(rows, job)
        if any(not row.too_large for row in faster):
            return f"Use {name}: the default does not help, and nothing is estimated to be much faster."
        if faster:
            return f"Use {name}: the methods estimated to be faster do not fit in memory."
        return f"Use {name}: no suitable method is estimated to be more than {WORTH_IT - 1:.0%} faster."
    baseline = best_baseline(rows)
    if baseline.too_large:
        return f"Use {name}: no baseline is estimated to fit in GPU memory."
    return f"Use {name}: an estimated {_times(baseline.to_loss / best.to_loss)} faster than {_spoken(baseline.method)}."


def _spoken(method: Method) -> str:
    """Return a method's name as it reads in a sentence."""
    if method.name == BF16_HOOK:
        return "DDP with the bf16 hook"
    if method.baseline:
        return f"plain {method.name}"
    if method.is_default:
        return f"the default ({method.key})"
    algorithm, _, variant = method.name.partition(", ")
    return f"{algorithm} ({variant})" if variant else algorithm


def _faster(rows: Sequence[Row], job: Job) -> list[Row]:
    """Return the suitable methods that are faster than the recommendation, whether or not they fit into memory."""
    return [row for row in rows if row.to_loss * WORTH_IT < rows[0].to_loss and is_suitable(row, job)]


def _missed_gain(rows: Sequence[Row], job: Job, memory: float) -> str:
    """Return how to make room for the default if only its memory keeps it from being recommended, and otherwise ""."""
    row = default_row(_faster(rows, job))
    if row is None or not row.too_large or not rows[0].method.baseline:
        return ""
    ways = [row.too_large] if row.method.sharded else []
    ways += _cheaper_training(row, job, memory)
    return f"The default would be faster, and would fit with {', or with '.join(ways)}." if ways else ""


def _cheaper_training(row: Row, job: Job, memory: float) -> list[str]:
    """Return the options for ZeRO-3, offloading, lower precision or LoRA with which a method would fit a GPU."""
    if row.needs <= memory:
        return []
    ways = []
    eight_bit = job.optimizer == "adamw" and not job.offload
    lora = 16 * ModelShape.typical(job.parameters).lora_per_rank
    changes = {
        "--precision bf16" + " --optimizer adamw8bit" * eight_bit: replace(job, precision="bf16", eight_bit=eight_bit),
        "--precision bf16 --lora 16": replace(job, precision="bf16", adapters=lora),
    }
    if job.adapters:
        changes = {"--precision bf16": replace(job, precision="bf16")}
    if row.method.sharded:
        if not job.eight_bit:
            changes = {"--offload": replace(job, offload=True)} | changes
        if job.optimizer != "muon":
            changes = {"--engine zero3": replace(job, engine="zero3")} | changes
    for flags, changed in changes.items():
        same = (row.method.key, row.method.mixes)
        method = next((method for method in methods(changed) if (method.key, method.mixes) == same), row.method)
        needs = memory_per_gpu(changed, method)
        if needs <= memory:
            ways.append(f"{flags} ({in_bytes(needs)})")
    return ways


def comparison(best: Row, job: Job) -> str:
    """Return advice to check the loss if no similar job has been measured, and otherwise ""."""
    if best.between is None or best.method.baseline:
        return ""
    steps = max(1, job.steps // TRIAL)
    trial = "1 step" if steps == 1 else f"{steps} steps"
    return (
        f"{best.method.family} was tested only on small jobs: first compare its loss for {trial} with your baseline's."
    )


def _describe(job: Job, memory: float) -> str:
    """Return the job as the planner understood it."""
    adapters = f" ({_count(job.adapters)} in LoRA adapters)" if job.adapters else ""
    optimizer = "8-bit AdamW" if job.eight_bit else OPTIMIZERS[job.optimizer]
    engine = ENGINES[job.engine] if job.must_shard else "DDP or FSDP2"
    if job.offload:
        engine += " with offloading"
    hosts = f"1 host x {job.workers}" if job.single_host else f"{job.hosts} hosts x {job.gpus_per_host}"
    devices = "CPU" if math.isinf(memory) else f"GPU ({in_bytes(memory)})"
    batches = f" in {job.accumulation} micro-batches" if job.accumulation > 1 else ""
    return (
        f"{_count(job.parameters)} parameters{adapters}, {job.precision}, {optimizer}, {engine}; {hosts} {devices}; "
        f"{rounded(job.step, 3)} s of compute per step{batches}."
    )


def ranking(rows: Sequence[Row], show_all: bool = True) -> Table:
    """Return the table of estimates. Rows keep their numbers in the short table, so that `--row` means the same."""
    baseline = best_baseline(rows)
    wanted = rows if show_all else _shortlist(rows)
    shown = _table(["#", "method", "layout"], ["s/step", "speedup", "memory/GPU", "sent/step"])
    for place, row in enumerate(rows, 1):
        if row in wanted:
            speedup = to_loss(row, baseline, with_range=show_all)
            sizes = in_bytes(row.needs), in_bytes(row.sent)
            name = f"{row.method.key} (default)" if row is default_row(rows) else row.method.name
            shown.add_row(f"{place}", name, _layout(row.method), rounded(row.seconds, 3), speedup, *sizes)
    return shown


def _layout(method: Method) -> str:
    return "state shards" if method.shard_state else LAYOUTS[method.mixes]


def _shortlist(rows: Sequence[Row]) -> list[Row]:
    """Return the recommendation, the best baseline, the default, and the main alternatives while there is room."""
    onebit = [row for row in rows if row.method.kind == "common" and row.estimate]
    quantized = [row for row in rows if row.method.quantized]
    others = [*onebit, *quantized[:1], *(row for row in rows if row.method.baseline), *quantized[1:]]
    others.sort(key=lambda row: bool(row.too_large))
    candidates = [rows[0], best_baseline(rows), default_row(rows), *others]
    return list({id(row): row for row in candidates if row is not None}.values())[:SHORT_TABLE]


def evidence(rows: Sequence[Row]) -> Table:
    """Return the table of each method's nearest measured run."""
    shown = _table(["#", "task", "optimizer"], ["parameters", "steps", "workers", "period", "distance"])
    for place, row in enumerate(rows, 1):
        if row.estimate is None:
            shown.add_row(f"{place}", "not measured")
        elif run := row.estimate.nearest:
            sizes = _count(run.parameters), f"{run.steps}", f"{run.workers}", f"{run.period}"
            shown.add_row(f"{place}", run.task, run.optimizer, *sizes, f"{row.estimate.distance:.1f}")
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
    return _times(baseline.to_loss / row.to_loss)


def as_data(rows: Sequence[Row], job: Job) -> dict[str, Any]:
    """Return the plan for `--json`, with times in seconds and sizes in bytes."""
    return {
        "answer": rows[0].method.name,
        "recommendation": answer(rows, job),
        "command": None if rows[0].too_large else command(rows[0].method, job),
        "baseline": best_baseline(rows).method.name,
        "tradeoff": tradeoff(rows) or None,
        "warning": idle_warning(rows[0]) or None,
        "job": vars(job),
        "rows": [
            {
                "method": row.method.name,
                "layout": _layout(row.method),
                "default": row is default_row(rows),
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
            }
            for row in rows
        ],
    }


def _table(text_columns: Sequence[str], number_columns: Sequence[str]) -> Table:
    table = Table(*text_columns, box=None, pad_edge=False)
    for column in number_columns:
        table.add_column(column, justify="right", no_wrap=True)
    return table


def _print(table: Table) -> None:
    Console(width=WIDTH, markup=False, emoji=False).print(table)


def _times(ratio: float) -> str:
    return f"{ratio:.2f}x" if ratio < 2 else f"{rounded(ratio)}x"


def _count(number: float) -> str:
    """Return a number of parameters, such as 8.03B or 18.5M."""
    return f"{rounded(number / 1e9, 3)}B" if number >= 1e9 else f"{rounded(number / 1e6, 3)}M"
