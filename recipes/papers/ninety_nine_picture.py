"""Plot the results of `ninety_nine`: the extra steps and the saved traffic when a fraction of the blocks is sent."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from decent_opt.recipes.papers.ninety_nine import COORDINATES, FLOORS, PAIRS, SHARED_TO, found, kepts, price, slowdown
from decent_opt.recipes.papers.study import Row
from decent_opt.recipes.picture import tidy
from decent_opt.theory import ibcd_slowdown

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
    _over_tau(over_tau, rows)
    _over_n(over_n, rows)
    _pairs(pairs, rows)
    _floors(floors, rows)
    figure.savefig(path, dpi=110)
    return [path]


def _over_tau(axes: Any, rows: Sequence[Row]) -> None:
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


def _over_n(axes: Any, rows: Sequence[Row]) -> None:
    workers = kepts()[::-1]
    axes.plot(workers, [2 - 1 / n for n in workers], "k--", label="predicted, 2 - 1/n")
    axes.plot(workers, [slowdown(rows, n, COORDINATES // n) for n in workers], "o-", color=OURS, label="measured")
    axes.set(xscale="log", xlabel="workers n, each sending 1/n", ylabel="steps relative to gradient descent")
    axes.set(ylim=(0, 2.5), title="The number of steps roughly doubles at most")
    axes.set_xticks(workers, [str(n) for n in workers])
    axes.set_xticks([], minor=True)
    axes.legend(frameon=False, loc="lower right")
    tidy(axes)


def _pairs(axes: Any, rows: Sequence[Row]) -> None:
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


def _floors(axes: Any, rows: Sequence[Row]) -> None:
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
