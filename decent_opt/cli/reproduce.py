"""`decent-opt reproduce`: run the experiments of the two papers, and report them as tables, a CSV file and plots."""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any

import typer

from decent_opt.cli.tables import plain_console

app = typer.Typer(
    help="Reproduce the papers' experiments as tables, a CSV file and plots. Resumes if it was interrupted.",
    no_args_is_help=True,
)
Out = Annotated[Path, typer.Option("--out", help="The output folder. Runs that it already contains are skipped.")]
Full = Annotated[bool, typer.Option("--full", help="Use three seeds instead of one, and all models.")]


@app.command("pd-sgdm")
def pd_sgdm(out: Out = Path("runs/papers"), full: Full = False) -> None:
    """Compare PD-SGDM and CPD-SGDM on a ring of 8 with all-reduce, and test linear speedup (arXiv 2008.10435)."""
    reproduce("pd-sgdm", "pd_sgdm", out, full)


@app.command("99-percent")
def ninety_nine_percent(out: Out = Path("runs/papers"), full: Full = False) -> None:
    """Compare the steps and traffic of the m/n block methods with their dense counterparts (arXiv 1901.09437)."""
    reproduce("99-percent", "ninety_nine", out, full)


def reproduce(name: str, module: str, out: Path, full: bool) -> None:
    """Run the experiments that are missing from `out`, then write the tables, CSV file and plots for all of them."""
    if absent := [package for package in ("matplotlib", "sklearn", "tqdm") if find_spec(package) is None]:
        typer.echo(
            f"decent-opt: reproduce needs {', '.join(absent)}; run `pip install 'decent-opt[recipes]'`", err=True
        )
        raise typer.Exit(1)
    study: Any = import_module("decent_opt.recipes.papers.study")
    claims: Any = import_module(f"decent_opt.recipes.papers.{module}")
    try:
        rows = study.complete(claims.runs(full), out / f"{name}.jsonl", name)
        study.write_csv(rows, out / f"{name}.csv")
        pictures = claims.draw(rows, out / f"{name}.png")
    except OSError as error:
        typer.echo(f"decent-opt: --out must be a writable folder, got {out}: {error.strerror}", err=True)
        raise typer.Exit(2) from None
    console = plain_console()
    if not console.is_terminal:
        console.width = 120
    for table in claims.tables(rows):
        console.print(table)
    typer.echo(f"Wrote {', '.join(map(str, [*pictures, out / f'{name}.csv']))}")
