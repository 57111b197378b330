"""`decent-opt status`: show the members of an elastic training run and their progress."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer
from rich.table import Table

from decent_opt.cli.tables import plain_console, table


def status(
    address: Annotated[str, typer.Argument(help="The host:port of any island in the run.", show_default=False)],
    every: Annotated[
        float, typer.Option("--every", min=0.0, help="The refresh interval in seconds; 0 prints once.")
    ] = 0.0,
) -> None:
    """Show each island of an elastic run: its step, speed, distance to the average model, and slowest peer.

    It needs the run's DECENT_OPT_SECRET or its generated secret. Exits with status 2 if the island does not respond.
    """
    from decent_opt.islands.connections import ask_status

    while True:
        plain_console().print(rows(address, ask_status(address)))
        if not every:
            return
        time.sleep(every)


def rows(address: str, members: list[dict[str, Any]]) -> Table:
    """Return a table with one row per island, oldest first."""
    made = table(f"the run at {address}", "island", "step", "steps/s", "distance to the average", "slowest peer, wait")
    for member in members:
        waits: dict[str, float] = member.get("wait_seconds", {})
        longest = max(waits, key=lambda peer: waits[peer], default="")
        made.add_row(
            str(member["address"]),
            str(member.get("step", "")),
            str(member.get("steps_per_second", "")),
            f"{member['distance']:.3g}" if "distance" in member else "",
            f"{longest}, {waits[longest]:.3g} s" if longest else "",
        )
    return made
