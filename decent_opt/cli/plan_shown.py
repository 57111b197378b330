"""What `decent-opt plan` prints: the ranking, the runs that it rests on, the answer, and how to check it."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import Any

import typer
from rich.console import Console
from rich.table import Table

from decent_opt.cli.tables import rounded, table
from decent_opt.cli.topology_report import in_bytes
from decent_opt.config.sources import VARIABLE
from decent_opt.theory.evidence import FAR, OTHER
from decent_opt.theory.plan import SHARDED_DDP, WORTH_IT, Row
from decent_opt.theory.time import Job

LEGEND = """\
trains: share of the time in which the model is trained; to loss: time until DDP's loss is reached, over DDP's;
memory: of a rank, in all; sent: by a host per step. Quantization, signs, parameters and averages are decent-opt's.
"""
WORKERS = {
    "ranks": "",
    "hosts": " between hosts, with `hosts=host_groups(...)` and DDP inside them",
    "shards": " between hosts, with the model in shards inside them (FSDP2, ZeRO)",
}
INSIDE = {"ranks": "", "hosts": ", DDP inside", "shards": ", sharded"}
TRAINER = """\
That takes a training loop of your own. With the Hugging Face Trainer, Accelerate and decent_opt.run
`decent-opt plan --trainer` says what to do."""
TRIAL = 10  # the whole run over the part of it that methods are compared on


def show(rows: Sequence[Row], job: Job | None = None, memory: float = math.inf) -> None:
    """Print the tables and the answer.

    Args:
        job: for the commands that compare the answer with DDP.
        memory: bytes of a GPU.
    """
    console = Console()
    console.print(ranking(rows))
    typer.echo(LEGEND)
    for place, row in enumerate(rows, 1):
        if row.too_large:
            typer.echo(f"{place} needs more than {in_bytes(memory)}; what would fit: {row.too_large}")
    console.print(evidence(rows))
    typer.echo(
        f"away: factors of ten in parameters, steps and workers, and {OTHER:g} for another optimizer or fine-tuning;\n"
        f"beyond {FAR:g} a loss is a guess, and `to loss` a range.\n"
    )
    typer.echo(answer(rows))
    if job is not None and rows[0].method.quantized and not rows[0].too_large:
        typer.echo(f"\n  {quantized_line(rows[0], job)}\n")
    if rows[0].method.options and rows[0].method.mixes == "hosts" and "host_size" not in rows[0].method.options:
        typer.echo(TRAINER)
    if job is not None and (advice := comparison(rows[0], job)):
        typer.echo(advice)


def ranking(rows: Sequence[Row]) -> Table:
    """From the fastest way to DDP's loss to the slowest; struck out what a GPU cannot hold."""
    shown = table("from the fastest way to DDP's loss to the slowest", "", "method")
    for column in ("s/step", "trains", "to loss", "memory", "sent"):
        shown.add_column(column, justify="right")
    for place, row in enumerate(rows, 1):
        numbers = rounded(row.seconds, 3), f"{row.trains:.0%}", to_loss(row), in_bytes(row.needs), in_bytes(row.sent)
        name = row.method.name + (INSIDE[row.method.mixes] if row.method.options else "")
        name += ", state in shards" if row.method.shard_state else ""
        shown.add_row(f"{place}", name, *numbers, style="strike dim" if row.too_large else "")
    return shown


def evidence(rows: Sequence[Row]) -> Table:
    """The nearest measured run of each method."""
    shown = table(
        "what is known of their losses", "", "nearest run", "parameters", "steps", "workers", "optimizer", "away"
    )
    for place, row in enumerate(rows, 1):
        known = row.estimate.nearest if row.estimate else None
        if known and row.estimate:
            what = f"{known.task}, period {known.period}" if known.period > 1 else known.task
            size = f"{rounded(known.parameters / 1e6)}M", f"{known.steps}", f"{known.workers}", known.optimizer
            shown.add_row(f"{place}", what, *size, f"{row.estimate.distance:.1f}")
        elif row.estimate is None:
            shown.add_row(f"{place}", "none")
    return shown


def to_loss(row: Row) -> str:
    """The time to DDP's loss in a cell; a range where it is a guess."""
    if row.too_large:
        return "too large"
    if row.estimate is None:
        return "unknown"
    if row.between is None:
        return f"{row.to_loss:.2f}"
    least, most = row.between
    return f"from {rounded(least)}" if most is None or most < 1.05 * least else f"{rounded(least)} - {rounded(most)}"


def answer(rows: Sequence[Row]) -> str:
    """What to take, in a sentence."""
    best = rows[0]
    if best.too_large:
        return f"Nothing fits into the memory of a GPU. What would: {best.too_large}."
    if best.plain:
        inside = ", with the model in shards inside each host (FSDP2 over both dimensions of its mesh)"
        no_room = any(row.too_large and row.to_loss * WORTH_IT < best.to_loss for row in rows)
        why = "what would be sooner does not fit into a GPU" if no_room else "nothing else is worth the trouble here"
        return f"Take plain DDP{inside * (best.method.name == SHARDED_DDP)}: {why}."
    ours = "decent-opt, " if best.method.options else ""
    who = " between hosts, with `host_size`" if "host_size" in best.method.options else WORKERS[best.method.mixes]
    who += " and `shard_state`" if best.method.shard_state else ""
    guess = "perhaps " if best.between else ""
    return (
        f"Take {ours}{best.method.name}{who}: "
        f"it reaches plain DDP's loss {guess}{rounded(1 / best.to_loss)} times sooner."
    )


def quantized_line(row: Row, job: Job) -> str:
    """Return the line that turns on the quantized all-reduce."""
    bits = row.method.options["bits"]
    if job.trainer:
        return f"decent-opt run --config '{json.dumps({'bits': bits})}' -- torchrun ... train.py"
    if row.method.sharded:
        return f"quantize_all_reduce(model, bits={bits})  # from decent_opt.integrations.fsdp"
    return f"model.register_comm_hook(QuantizedState(bits={bits}), quantized_hook)  # both from decent_opt"


def comparison(best: Row, job: Job) -> str:
    """How to check a guess about the loss: two commands, of which the first trains as DDP does; "" if it is none."""
    if best.between is None or not best.method.options:
        return ""
    steps = max(1, job.steps // TRIAL)
    if best.method.quantized:
        return f"No such job has been measured, so first compare the loss with and without it on {steps} steps."
    options = dict(best.method.options)
    if "warmup_steps" in options:
        options["warmup_steps"] //= TRIAL
    script = "-m decent_opt.run train.py" if job.trainer else "train.py"
    launch = f"torchrun --nnodes {job.hosts} --nproc-per-node {job.gpus_per_host} ... {script}"
    return (
        f"\nNo such job has been measured, so compare first on a tenth of the steps, {steps}; a warm-up averages "
        "gradients as\nDDP does. Leave out config= and --config, or they count in place of the variable:\n\n"
        f"  {VARIABLE}='{json.dumps({'warmup_steps': steps})}' {launch}\n"
        f"  {VARIABLE}='{json.dumps(options)}' {launch}"
    )


def as_data(rows: Sequence[Row]) -> dict[str, Any]:
    """The same for tools; times in seconds, sizes in bytes."""
    return {
        "answer": rows[0].method.name,
        "rows": [
            {
                "method": row.method.name,
                "seconds_per_step": row.seconds,
                "training_share": row.trains,
                "time_to_loss_over_ddp": row.to_loss if row.estimate else None,
                "time_to_loss_between": row.between,
                "memory_bytes": round(row.method.memory),
                "gpu_memory_bytes": round(row.needs),
                "would_fit": row.too_large or None,
                "bytes_per_step": round(row.sent),
                "workers": {"ranks": "gpus"}.get(row.method.mixes, "hosts"),
                "nearest_run": vars(row.estimate.nearest) if row.estimate and row.estimate.nearest else None,
                "distance": row.estimate.distance if row.estimate else None,
                "config": row.method.options or None,
            }
            for row in rows
        ],
    }
