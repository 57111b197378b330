"""`decent-opt topology`: list the communication graphs, or analyze one."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from decent_opt.cli.tables import plain_console, table

_MAX_SHOWN = 1024  # the spectral gap and the mixing time take O(n^3) operations

app = typer.Typer(help="List the gossip topologies, or analyze one's mixing rate and traffic.", no_args_is_help=True)


@app.command("list")
def list_topologies() -> None:
    """List the available topologies and their options."""
    from decent_opt.config.options import REQUIRED
    from decent_opt.topology.factory import NAMED

    rows = table(
        'topologies: NAME or NAME:option=value,option=value (or "torus:4x8" for a torus)', "name", "description"
    )
    rows.add_column("options", overflow="fold")
    for name, named in NAMED.items():
        options = [(o.key, o.allowed, "required" if o.default is REQUIRED else o.default) for o in named.options]
        lines = [f"{key}: {allowed}" + f" [{default}]" * (default is not None) for key, allowed, default in options]
        rows.add_row(name, named.about, "\n".join(lines))
    plain_console().print(rows)


@app.command("show")
def show_topology(
    name: Annotated[
        str, typer.Argument(help="A name with options after a colon, such as ring, torus:4x8 or base:k=1.")
    ],
    size: Annotated[int, typer.Option("--size", "-n", min=1, help=f"The number of workers, at most {_MAX_SHOWN}.")],
    model: Annotated[
        str | None,
        typer.Option("--bytes", metavar="MODEL_BYTES", help="The model size in bytes: 500000000, 500MB, 1.2GB."),
    ] = None,
    round: Annotated[int, typer.Option("--round", min=0, help="The round whose mixing matrix W is printed.")] = 0,
    png: Annotated[
        Path | None, typer.Option("--png", help="Also draw the graph to this file (needs matplotlib).")
    ] = None,
) -> None:
    """Show a topology's mixing matrix, mixing rate and traffic per round, and draw its graph."""
    from decent_opt.cli import drawing
    from decent_opt.cli import topology_report as report
    from decent_opt.errors import ConfigError
    from decent_opt.topology import make_topology

    try:
        if size > _MAX_SHOWN:
            raise ConfigError(f"--size must be at most {_MAX_SHOWN} to analyze a graph, got {size}.")
        model_bytes = None if model is None else _bytes(model)
        topology = make_topology(name, size)
        rows = table(f"{topology.name}, {size} worker{'s' * (size > 1)}", "property", "value")
        for what, value in report.rows(report.facts(topology), model_bytes):
            rows.add_row(what, value)
        plain_console().print(rows)
        of_round = f" of round {round % topology.period}" if topology.period > 1 else ""
        if size <= report.READABLE:
            typer.echo(f"\nW{of_round} (rows are receivers)\n{report.weights_text(topology, round)}\n")
            for r in range(topology.period if topology.period > 1 else 0):
                typer.echo(f"round {r}: {report.links_text(topology, r)}")
            typer.echo(f"\n{drawing.draw(topology)}")
        else:
            typer.echo(
                f"W and the drawing are shown for up to {report.READABLE} workers; --png FILE draws larger graphs."
            )
        if png is not None:
            drawing.save_png(topology, png)
            typer.echo(f"\nWrote {png}")
    except ConfigError as error:
        typer.echo(f"decent-opt: {error}", err=True)
        raise typer.Exit(2) from None


def _bytes(text: str) -> int:
    from decent_opt.errors import ConfigError

    match = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,9})?)\s*([kMGT]?)B?", text.strip())
    if match is None or float(match[1]) == 0:
        raise ConfigError(f"--bytes must be a positive number, optionally with kB, MB, GB or TB, got {text!r}")
    return int(float(match[1]) * 1000 ** " kMGT".index(match[2] or " "))
