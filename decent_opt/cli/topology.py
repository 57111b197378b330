"""`decent-opt topology`: list the communication graphs, or analyze one.

Traffic is the number of models sent times the model size, per worker and round. It excludes the 40-byte message header.

Drawings put workers on a circle, with worker 0 at the top. If exactly one worker is connected to all others, it is
in the center. A time-varying topology is drawn with the edges of all its rounds.
"""

from __future__ import annotations

import re
from decimal import Decimal
from itertools import chain
from math import cos, pi, sin
from typing import Annotated

import numpy as np
import typer

from decent_opt.cli.tables import in_bytes, plain_console, table
from decent_opt.config.options import REQUIRED
from decent_opt.errors import ConfigError
from decent_opt.topology import make_topology
from decent_opt.topology.base import Topology
from decent_opt.topology.factory import NAMED
from decent_opt.topology.spectrum import beta, rounds_to_reduce, spectral_gap

_MAX_SHOWN = 1024  # the spectral gap and the mixing time take O(n^3) operations

app = typer.Typer(help="List the gossip topologies, or analyze one's mixing rate and traffic.", no_args_is_help=True)


@app.command("list")
def list_topologies() -> None:
    """List the available topologies and their options."""
    listing = table(
        'topologies: NAME or NAME:option=value,option=value (or "torus:4x8" for a torus)', "name", "description"
    )
    listing.add_column("options", overflow="fold")
    for name, named in NAMED.items():
        options = [(o.key, o.allowed, "required" if o.default is REQUIRED else o.default) for o in named.options]
        lines = [f"{key}: {allowed}" + f" [{default}]" * (default is not None) for key, allowed, default in options]
        listing.add_row(name, named.about, "\n".join(lines))
    plain_console().print(listing)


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
) -> None:
    """Show a topology's mixing matrix, mixing rate and traffic per round, and draw its graph."""
    if size > _MAX_SHOWN:
        raise ConfigError(f"--size must be at most {_MAX_SHOWN} to analyze a graph, got {size}.")
    model_bytes = None if model is None else _bytes(model)
    topology = make_topology(name, size)
    listing = table(f"{topology.name}, {size} worker{'s' * (size > 1)}", "property", "value")
    for what, value in rows(topology, model_bytes):
        listing.add_row(what, value)
    plain_console().print(listing)
    of_round = f" of round {round % topology.period}" if topology.period > 1 else ""
    if size <= READABLE:
        typer.echo(f"\nW{of_round} (rows are receivers)\n{weights_text(topology, round)}\n")
        for r in range(topology.period if topology.period > 1 else 0):
            typer.echo(f"round {r}: {links_text(topology, r)}")
        typer.echo(f"\n{draw(topology)}")
    else:
        typer.echo(f"W and the drawing are shown for up to {READABLE} workers.")


def _bytes(text: str) -> int:
    match = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,9})?)\s*([kMGT]?)B?", text.strip())
    if match is None or float(match[1]) == 0:
        raise ConfigError(f"--bytes must be a positive number, optionally with kB, MB, GB or TB, got {text!r}")
    return int(Decimal(match[1]) * 1000 ** " kMGT".index(match[2] or " "))


# -- the properties of a topology --------------------------------------------------------------------------------------

READABLE = 16  # with more workers neither the matrix nor the drawing fits on a screen


def rows(topology: Topology, model_bytes: int | None = None) -> list[tuple[str, str]]:
    """Return the properties as (label, value) pairs, including the traffic in bytes if the model size is known."""
    degrees = [len(topology.peers(k, r).send) for r in range(topology.period) for k in range(topology.size)]
    low, high, mean = min(degrees), max(degrees), float(np.mean(degrees))
    table = [
        ("workers", f"{topology.size}"),
        ("schedule length", f"{topology.period} round{'s' * (topology.period > 1)}"),
        ("degree (models sent per worker and round)", _range(f"{low}", f"{high}", f"{mean:.3g}")),
        ("spectral gap, per round", f"{spectral_gap(topology):.5f}"),
        ("beta = ||I - W||", f"{beta(topology):.3f}"),
        ("rounds to reduce disagreement 100x", f"{rounds_to_reduce(topology)}"),
    ]
    if model_bytes is not None:
        sent = [in_bytes(count * model_bytes) for count in (low, high, mean)]
        table.append(("bytes sent per worker and round", _range(*sent)))
        all_reduce = 2 * (topology.size - 1) / topology.size * model_bytes
        table.append(("... by a ring all-reduce, for comparison", in_bytes(all_reduce)))
    return table


def weights_text(topology: Topology, round: int) -> str:
    """Format a round's mixing matrix with three decimals, dots for zeros, and ranks as row and column labels."""
    cells = [[f"{weight:.3f}".removeprefix("0") if weight else "." for weight in row] for row in topology.matrix(round)]
    width = max(map(len, chain([str(topology.size)], *cells)))
    head = " " * 4 + " ".join(f"{j:>{width}}" for j in range(topology.size))
    lines = [f"{k:>3} " + " ".join(f"{cell:>{width}}" for cell in row) for k, row in enumerate(cells)]
    return "\n".join([head, *lines])


def links_text(topology: Topology, round: int) -> str:
    """Format a round's edges: "0-1" is bidirectional, and "0>1" is directed."""
    sent = {(k, i) for k in range(topology.size) for i in topology.peers(k, round).send}
    both = {(k, i): f"{k}-{i}" for k, i in sent if k < i and (i, k) in sent}
    one_way = {(k, i): f"{k}>{i}" for k, i in sent if (i, k) not in sent}
    return "  ".join(text for _, text in sorted({**both, **one_way}.items())) or "nobody"


def _range(low: str, high: str, mean: str) -> str:
    return low if low == high else f"{low} to {high}, mean {mean}"


# -- drawing -----------------------------------------------------------------------------------------------------------

_ROWS, _COLUMNS = 17, 41  # a character is about twice as high as wide, and 16 labels must not touch


def draw(topology: Topology) -> str:
    """Return the graph as ASCII art, with ranks as nodes and dots as edges. It is legible for about 16 workers."""
    canvas = [[" "] * (_COLUMNS + 2) for _ in range(_ROWS)]
    places = [
        (round((1 - y) / 2 * (_ROWS - 1)), round((1 + x) / 2 * (_COLUMNS - 1))) for x, y in positions(topology).tolist()
    ]
    for k, i in links(topology):
        steps = max(abs(places[k][0] - places[i][0]), abs(places[k][1] - places[i][1]), 1)
        for step in range(0, steps + 1, 2 if abs(places[k][0] - places[i][0]) * 2 < steps else 1):
            row, column = (round(a + (b - a) * step / steps) for a, b in zip(places[k], places[i], strict=True))
            canvas[row][column] = "."
    for rank, (row, column) in enumerate(places):
        canvas[row][column : column + len(str(rank))] = str(rank)
    return "\n".join("".join(line).rstrip() for line in canvas).strip("\n")


def links(topology: Topology) -> list[tuple[int, int]]:
    """Return the pairs of workers that communicate in any round, in either direction."""
    W = sum(topology.matrix(r) for r in range(topology.period))
    return [(int(k), int(i)) for k, i in np.argwhere(np.triu(W + np.transpose(W), 1))]


def positions(topology: Topology) -> np.ndarray:
    """Return each worker's x and y coordinates, between -1 and 1."""
    size = topology.size
    degree = np.bincount(np.array(links(topology), dtype=int).ravel(), minlength=size)
    centre: list[int] = np.flatnonzero(degree == size - 1).tolist() if size > 3 else []
    around = [k for k in range(size) if len(centre) != 1 or k != centre[0]]
    places = np.zeros((size, 2))
    for i, k in enumerate(around):
        angle = 2 * pi * i / len(around)
        places[k] = sin(angle), cos(angle)
    return places
