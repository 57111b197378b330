"""`decent-opt checkpoint`: inspect a checkpoint, or export its model."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from decent_opt.cli.tables import plain_console, table

app = typer.Typer(help="Inspect a checkpoint, or export its model as safetensors.", no_args_is_help=True)
Folder = Annotated[
    Path, typer.Argument(help="A folder written by checkpoint.save, the Trainer or Accelerate.", show_default=False)
]


@app.command()
def show(folder: Folder) -> None:
    """Show the step, workers, options and size of a checkpoint, and verify its checksums.

    Exits with status 1 if a rank's files are missing, corrupted or from another save, and 2 if nothing can be read.
    """
    from decent_opt.checkpoint.summary import summary  # imports torch, which `--help` does not need

    found = summary(folder)
    rows = table(str(folder), "field", "value")
    rows.add_row("step", "unknown" if found.step is None else str(found.step))
    rows.add_row("run id", found.run_id or "unknown")
    rows.add_row("workers", f"{found.workers}, saved by {found.ranks} ranks")
    rows.add_row("contents", "each worker's own state" if found.exact else "the workers' average")
    rows.add_row("options", ", ".join(f"{name}={json.dumps(value)}" for name, value in found.options.items()))
    rows.add_row("size", f"{found.nbytes / 1e6:.1f} MB")
    for rank, machine in found.missing.items():
        rows.add_row(
            "missing", f"the files of rank {rank}" + (f", written by {machine}" if machine else ""), style="red"
        )
    plain_console().print(rows)
    for problem in found.damaged:  # not in the table, which would wrap long paths
        typer.echo(f"decent-opt: {problem}", err=True)
    if found.missing or found.damaged:
        raise typer.Exit(1)


@app.command()
def export(
    folder: Folder,
    out: Annotated[Path, typer.Argument(help="The output folder, which is created if needed.", show_default=False)],
) -> None:
    """Export the average of the workers' models as safetensors, for example to load it with from_pretrained.

    Needs no GPU or training script, and reads one tensor at a time.
    Exits with status 2 if the checkpoint is incomplete or corrupted, or the model cannot be written.
    """
    from decent_opt.checkpoint.export import export as write

    typer.echo(write(folder, out))
