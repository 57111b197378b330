"""Runs, tables and plots for "99% of Distributed Optimization is a Waste of Time" (arXiv 1901.09437).

1. Each of n workers needs to send only 1/n of its gradient, at the cost of at most twice the steps (IBCD).
2. The same holds for heterogeneous data (ISEGA), finite sums (ISAGA) and acceleration (IASGD).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from rich.table import Table

from decent_opt.recipes.papers.block_methods import (
    CANCER,
    ILL,
    NOISY,
    PLANTED,
    RIDGE,
    SORTED,
    noise_floor,
    steps_to_optimum,
)
from decent_opt.recipes.papers.study import Row, Run, over_seeds
from decent_opt.recipes.support.picture import tidy
from decent_opt.theory import ibcd_slowdown

COORDINATES = 128  # of the planted problem; each is a block
SHARED_TO = 8  # the fewest coordinates tested with a shared mask, which takes 1/tau times the steps


@dataclass(frozen=True)
class Pair:
    """A method that sends 1/n of the blocks, and the classical method that it reduces to with all blocks.

    Attributes:
        method, data: See `steps_to_optimum`.
        classical: The name of the classical method.
        workers: The number of workers, n.
        blocks: The number of blocks, m.
        kept: The number of blocks that a worker sends.
    """

    method: str
    classical: str
    data: str
    workers: int
    blocks: int
    kept: int


PAIRS = (
    Pair("IBCD", "gradient descent", PLANTED, 128, COORDINATES, 1),
    Pair("ISEGA", "gradient descent", CANCER, 30, 30, 1),
    Pair("ISEGA", "gradient descent", SORTED, 30, 30, 1),
    Pair("ISAGA", "SAGA", NOISY, 15, 30, 2),
    Pair("ISAGA, shared data", "SAGA", RIDGE, 15, 30, 2),
    Pair("asynchronous ISGD", "asynchronous SGD", PLANTED, 8, COORDINATES, 16),
    Pair("IASGD", "Nesterov's SGD", ILL, 20, 20, 1),
    Pair("IBCD", "gradient descent", ILL, 20, 20, 1),
)
FLOORS = (("ISGD", 10), ("ISGD", 5), ("ISGD", 1), ("error feedback", 1))


def runs(full: bool) -> list[Run]:
    """List the runs, with three seeds if `full` and one otherwise."""
    seeds = range(3 if full else 1)
    cases = [("IBCD", PLANTED, COORDINATES, kept, "independent") for kept in kepts()]
    cases += [("IBCD", PLANTED, COORDINATES, kept, "shared") for kept in kepts() if kept >= SHARED_TO]
    cases += [("IBCD", PLANTED, n, kept, "independent") for n in kepts() for kept in (COORDINATES, COORDINATES // n)]
    cases += [(p.method, p.data, p.workers, kept, "independent") for p in PAIRS for kept in (p.blocks, p.kept)]
    names = ("method", "data", "workers", "kept", "masks")
    return [
        Run(steps_to_optimum, {**dict(zip(names, case, strict=True)), "seed": seed})
        for seed in seeds
        for case in dict.fromkeys(cases)
    ] + [Run(noise_floor, {"method": method, "kept": kept, "seed": seed}) for seed in seeds for method, kept in FLOORS]


def kepts() -> list[int]:
    """Return the numbers of blocks to send: 128, 64, 32, ..., 1."""
    return [COORDINATES >> halvings for halvings in range(COORDINATES.bit_length())]


def found(rows: Sequence[Row], value: str, **case: object) -> float:
    """Average a result over the seeds of the runs that match `case`."""
    return over_seeds([row for row in rows if case.items() <= row.items()], value)[0]


def slowdown(rows: Sequence[Row], workers: int, kept: int, masks: str = "independent") -> float:
    """Return IBCD's steps divided by those of gradient descent on the same problem."""
    case = {"method": "IBCD", "data": PLANTED, "workers": workers}
    return found(rows, "steps", **case, kept=kept, masks=masks) / found(rows, "steps", **case, kept=COORDINATES)


def price(rows: Sequence[Row], pair: Pair) -> tuple[float, float]:
    """Return the factors by which a method needs more steps and less traffic than its classical counterpart."""
    case = {"method": pair.method, "data": pair.data, "workers": pair.workers, "masks": "independent"}
    steps, sent = (
        [found(rows, value, **case, kept=kept) for kept in (pair.kept, pair.blocks)]
        for value in ("steps", "numbers sent")
    )
    return steps[0] / steps[1], sent[1] / sent[0]


def tables(rows: Sequence[Row]) -> list[Table]:
    """Build the tables: IBCD by tau, IBCD by n, all methods against their baselines, and the noise floors."""
    return [_over_tau(rows), _over_n(rows), _pairs(rows), _floors(rows)]


def _table(title: str, *columns: str) -> Table:
    table = Table(title=title, title_justify="left")
    for place, column in enumerate(columns):
        table.add_column(column, justify="right" if place else "left")
    return table


def _over_tau(rows: Sequence[Row]) -> Table:
    n = m = COORDINATES
    table = _table(
        f"IBCD, {n} workers: steps to converge, relative to gradient descent",
        *("blocks sent per worker", "steps", "predicted", "steps with a shared mask", "traffic reduction"),
    )
    for kept in kepts():
        steps = slowdown(rows, n, kept)
        shared = f"{slowdown(rows, n, kept, 'shared'):.1f}" if kept >= SHARED_TO else ""
        saved = m / kept / steps
        table.add_row(f"{kept} of {m}", f"{steps:.2f}", f"{ibcd_slowdown(n, kept / m):.2f}", shared, f"{saved:.1f}")
    return table


def _over_n(rows: Sequence[Row]) -> Table:
    table = _table("IBCD with 1/n of the blocks: relative steps for n workers", "workers", "steps", "2 - 1/n")
    for n in reversed(kepts()):
        table.add_row(str(n), f"{slowdown(rows, n, COORDINATES // n):.2f}", f"{2 - 1 / n:.2f}")
    return table


def _pairs(rows: Sequence[Row]) -> Table:
    columns = ("data", "workers", "blocks sent", "baseline", "steps", "traffic reduction")
    table = _table("All methods, relative to their uncompressed baselines", "method", *columns)
    for pair in PAIRS:
        steps, fewer = price(rows, pair)
        sent = f"{pair.kept} of {pair.blocks}"
        table.add_row(pair.method, pair.data, str(pair.workers), sent, pair.classical, f"{steps:.2f}", f"{fewer:.1f}")
    return table


def _floors(rows: Sequence[Row]) -> Table:
    table = _table("Noisy gradients, 10 workers: relative steady-state squared error", "method", "blocks sent", "error")
    dense = found(rows, "left", method="ISGD", kept=10)
    for method, kept in FLOORS:
        table.add_row(method, f"{kept} of 10", f"{found(rows, 'left', method=method, kept=kept) / dense:.1f}")
    return table


# -- plots -------------------------------------------------------------------------------------------------------------

OURS, CLASSICAL, BAD = "#0072B2", "#000000", "#D55E00"


def draw(rows: Sequence[Row], path: Path) -> list[Path]:
    """Save the plot, and return its path in a list."""
    figure = Figure(figsize=(13, 8.5), layout="constrained")
    steps, fewer = price(rows, PAIRS[0])
    figure.suptitle(
        f"{PAIRS[0].workers} workers that each send an independent 1/{PAIRS[0].workers} of their gradient need "
        f"{steps:.1f} times the steps and 1/{fewer:.0f} of the traffic",
        fontsize="x-large",
    )
    (over_tau, over_n), (pairs, floors) = figure.subplots(2, 2)
    _plot_over_tau(over_tau, rows)
    _plot_over_n(over_n, rows)
    _plot_pairs(pairs, rows)
    _plot_floors(floors, rows)
    figure.savefig(path, dpi=110)
    return [path]


def _plot_over_tau(axes: Any, rows: Sequence[Row]) -> None:
    n = m = COORDINATES
    shares = [kept / m for kept in kepts()]
    own = [slowdown(rows, n, kept) for kept in kepts()]
    one = [(kept / m, slowdown(rows, n, kept, "shared")) for kept in kepts() if kept >= SHARED_TO]
    axes.plot(shares, [ibcd_slowdown(n, share) for share in shares], "k--", label="predicted")
    axes.plot(shares, own, "o-", color=OURS, label="independent masks")
    axes.plot(*zip(*one, strict=True), "s-", color=BAD, label="shared mask")
    axes.set(xscale="log", yscale="log", xlabel="fraction of the blocks sent per worker")
    axes.set(ylabel="steps relative to gradient descent", title=f"IBCD, {n} workers: lower is better")
    axes.set_yticks([1, 2, 5, 10, 20], ["1", "2", "5", "10", "20"])
    axes.set_xticks(shares, ["all", *(f"1/{n // kept}" for kept in kepts()[1:])])
    axes.tick_params(which="minor", length=0)
    axes.invert_xaxis()
    axes.legend(frameon=False)
    tidy(axes)


def _plot_over_n(axes: Any, rows: Sequence[Row]) -> None:
    workers = kepts()[::-1]
    axes.plot(workers, [2 - 1 / n for n in workers], "k--", label="predicted, 2 - 1/n")
    axes.plot(workers, [slowdown(rows, n, COORDINATES // n) for n in workers], "o-", color=OURS, label="measured")
    axes.set(xscale="log", xlabel="workers n, each sending 1/n", ylabel="steps relative to gradient descent")
    axes.set(ylim=(0, 2.5), title="The number of steps roughly doubles at most")
    axes.set_xticks(workers, [str(n) for n in workers])
    axes.set_xticks([], minor=True)
    axes.legend(frameon=False, loc="lower right")
    tidy(axes)


def _plot_pairs(axes: Any, rows: Sequence[Row]) -> None:
    names = []
    for place, pair in enumerate(reversed(PAIRS)):
        steps, fewer = price(rows, pair)
        names.append(f"{pair.method}, {pair.workers} workers\n{pair.data}")
        axes.barh(place, 1 / fewer, color=OURS, height=0.6)
        inside = fewer < 2  # a long bar leaves no room for a label next to it
        look = {"ha": "right", "color": "white"} if inside else {"ha": "left"}
        axes.annotate(f" 1/{fewer:.2g}, in {steps:.1f} times the steps ", (1 / fewer, place), va="center", **look)
    axes.axvline(1, color=CLASSICAL)
    axes.annotate("all blocks ", (1, len(PAIRS) - 0.55), ha="right", va="bottom")
    axes.set_yticks(range(len(PAIRS)), names, fontsize="small")
    axes.set(xlim=(0, 1.05), ylim=(-0.6, len(PAIRS) - 0.2), xlabel="traffic to equal accuracy, relative to all blocks")
    axes.set_title("Each method against its baseline: shorter is better")
    tidy(axes)


def _plot_floors(axes: Any, rows: Sequence[Row]) -> None:
    dense = found(rows, "left", method="ISGD", kept=10)
    for place, (method, kept) in enumerate(reversed(FLOORS)):
        left = found(rows, "left", method=method, kept=kept) / dense
        colour = CLASSICAL if kept == 10 else OURS if method == "error feedback" else BAD
        axes.barh(place, left, color=colour, height=0.6)
        axes.annotate(f" {left:.1f}", (left, place), va="center")
    names = [f"{method}\n{10 * kept} % of the blocks" for method, kept in reversed(FLOORS)]
    axes.set_yticks(range(len(FLOORS)), names)
    axes.set(
        xlabel="steady-state squared error, relative to all blocks",
        title="Noisy gradients, 10 workers: shorter is better",
    )
    tidy(axes)
