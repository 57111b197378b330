"""`decent-opt recipes`: list the ready jobs and the example scripts, or copy a recipe to edit it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from decent_opt.recipes.support.catalogue import Recipe

app = typer.Typer(help="List the ready fine-tuning jobs and the example scripts, or copy a recipe.")


@app.callback(invoke_without_command=True)
def recipes(context: typer.Context) -> None:
    """List the recipes and their launch commands."""
    if context.invoked_subcommand is not None:
        return
    from decent_opt.recipes.support.catalogue import RECIPES

    # A table would wrap the names and commands that users copy.
    for heading, has_jobs in (("Ready jobs", True), ("Examples of the API, with small models", False)):
        typer.secho(f"{heading}\n", bold=True)
        for name, recipe in RECIPES.items():
            if bool(recipe.jobs) == has_jobs:
                typer.echo(f"{name}: {recipe.about}")
                _print_commands(recipe)
                if recipe.needs:
                    typer.echo(f"  also requires {', '.join(recipe.needs)}")
                typer.echo()
    typer.echo("Run `decent-opt recipes copy NAME` to copy a recipe and its configs into the current folder.")


@app.command()
def copy(
    name: Annotated[str, typer.Argument(help="The name of the recipe.", show_default=False)],
    folder: Annotated[Path, typer.Option("--to", help="The destination folder.")] = Path(),
) -> None:
    """Copy a recipe and its configs into a folder. Existing files are never overwritten."""
    from decent_opt.recipes.support import catalogue

    written = catalogue.copy(name, folder)
    entries = dict.fromkeys("".join(path.relative_to(folder).as_posix().partition("/")[:2]) for path in written)
    typer.echo(f"Copied {', '.join(entries)} to {folder.resolve()}.")
    recipe = catalogue.RECIPES[name]
    typer.echo("It requires decent-opt[recipes]" + "".join(f", {need}" for need in recipe.needs) + ". Run it with:\n")
    if folder != Path():
        typer.echo(f"    cd {folder}")
    _print_commands(recipe, max_jobs=1)
    if len(recipe.jobs) > 1:
        typer.echo("\n`decent-opt recipes` lists the other jobs.")
    if absent := catalogue.missing(name):
        typer.echo(f"\nNot installed here: {', '.join(absent)}")


def _print_commands(recipe: Recipe, max_jobs: int | None = None) -> None:
    for job in recipe.jobs[:max_jobs]:
        typer.echo(f"  {job.about}\n  ({job.cluster}):")
        *starts, _plan = job.commands
        typer.echo("    " + "\n      or\n    ".join(starts))
    if recipe.jobs:
        typer.echo("  Without a job file:")
    for line in recipe.launches:
        typer.echo(f"    {line}")
