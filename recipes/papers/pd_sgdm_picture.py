"""Plot the results of `pd_sgdm`, with one figure per network."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from decent_opt.recipes.papers import nets, ring
from decent_opt.recipes.papers.pd_sgdm import ALIKE, DIFFERENT, WORKERS, fewer_bytes, groups, speedups, to_all_reduce
from decent_opt.recipes.papers.study import Row
from decent_opt.recipes.picture import tidy

COLOURS = {"all-reduce": "#000000", "one worker alone": "#999999", "local SGD": "#CC79A7"}
COLOURS |= {"PD-SGDM": "#0072B2", "CPD-SGDM fresh": "#D55E00"}
STYLES: dict[str, Any] = {"": "-", "p=4": "-", "p=8": "--", "p=16": ":"}


def draw(rows: Sequence[Row], path: Path) -> list[Path]:
    """Save one figure per network, and return their paths. `path` is used for the convolutional net."""
    written = []
    for net, ending in ((nets.CONVOLUTIONAL, ""), (nets.RESIDUAL, "-residual")):
        if found := groups(rows, net):
            written.append(path.with_stem(path.stem + ending))
            _draw_net(found, rows, written[-1])
    return written


def _draw_net(found: dict[str, list[Row]], rows: Sequence[Row], path: Path) -> None:
    figure = Figure(figsize=(14, 8), layout="constrained")
    (loss_steps, loss_bytes, gaps), (right_steps, right_bytes, speedup) = figure.subplots(2, 3)
    first = found[ring.ALL_REDUCE][0]
    figure.suptitle(f"{ring.WORKERS} workers train a {first['net']} on {first['data']}", fontsize="x-large")
    _curves(loss_steps, found, "step", "loss")
    _curves(loss_bytes, found, "MB sent", "loss")
    _curves(right_steps, found, "step", "accuracy")
    _curves(right_bytes, found, "MB sent", "accuracy")
    loss_steps.set_title("Loss vs steps: lower is better")
    loss_bytes.set_title("Loss vs traffic: lower left is better")
    right_steps.set_title("Accuracy vs steps: higher is better")
    right_bytes.set_title("Accuracy vs traffic: upper left is better")
    _gaps(gaps, found)
    _speedup(speedup, rows)
    lines = [Line2D([], [], color=colour, linewidth=2, label=name) for name, colour in COLOURS.items()]
    lines += [
        Line2D([], [], color="#444444", linestyle=STYLES[p], label=f"sync every {p[2:]} steps") for p in STYLES if p
    ]
    figure.legend(handles=lines, loc="outside lower center", ncols=len(COLOURS), frameon=False)
    figure.savefig(path, dpi=110)


def _curves(axes: Any, found: dict[str, list[Row]], across: str, up: str) -> None:
    """Plot each method's curve, averaged over the seeds."""
    for method, mine in found.items():
        xs, ys = (np.mean([[point[name] for point in row["curve"]] for row in mine], axis=0) for name in (across, up))
        name, _, period = method.partition(", ")
        look: dict[str, Any] = {"color": COLOURS[name], "linestyle": STYLES[period], "linewidth": 1.6}
        if xs[-1] > 0:
            axes.plot(xs, ys, **look)
        else:
            axes.axhline(ys[-1], **look)  # it sent nothing, so draw its final value as a line
    # Crop the first points, where the barely trained networks would dwarf the rest of the curve.
    second = [np.mean([row["curve"][1][up] for row in mine]) for mine in found.values()]
    axes.set_ylim(**({"top": max(second)} if up == "loss" else {"bottom": min(second)}))
    axes.set(xlabel=across, ylabel=f"test {up}")
    if across == "MB sent":
        axes.set(xscale="log", xlabel="MB sent per worker (log scale)")
        axes.xaxis.set_major_formatter("{x:g}")
    tidy(axes)


def _gaps(axes: Any, found: dict[str, list[Row]]) -> None:
    """Plot each method's final accuracy relative to the all-reduce, labeled with its traffic."""
    names = [name for name in reversed(found) if name != ring.ALL_REDUCE]
    for place, method in enumerate(names):
        points, error = to_all_reduce(found, method)
        fewer = fewer_bytes(found, method)
        axes.barh(place, points, xerr=error or None, color=COLOURS[method.partition(", ")[0]], height=0.6)
        text = f" {points:+.1f} points, " + (f"1/{fewer:.0f} of the bytes" if fewer else "no communication")
        axes.annotate(text, (max(points + error, 0), place), va="center", fontsize="small")
    axes.set_yticks(range(len(names)), names)
    axes.axvline(0, color=COLOURS["all-reduce"])
    low = min(to_all_reduce(found, method)[0] for method in names)
    axes.set_xlim(1.15 * low, -1.1 * low)  # room for the labels
    axes.set(xlabel="final accuracy vs all-reduce, in points", title="Shorter is better; 0 is the all-reduce")
    tidy(axes)


def _speedup(axes: Any, rows: Sequence[Row]) -> None:
    axes.plot(WORKERS, [1 / n for n in WORKERS], "k--", label="1/n")
    for case, colour, label in (
        (ALIKE, "#0072B2", "IID data, sync every 4 steps"),
        (DIFFERENT, "#D55E00", "non-IID data, sync every 16 steps"),
    ):
        found = speedups(rows, **case)
        axes.plot(WORKERS, [found[n] for n in WORKERS], "o-", color=colour, label=label)
    axes.set(xscale="log", yscale="log", xlabel="workers n on a ring", ylabel="noise floor relative to one worker")
    axes.set_xticks(WORKERS, [str(n) for n in WORKERS], minor=False)
    axes.set_xticks([], minor=True)
    axes.set_title("PD-SGDM on quadratics: noise falls as 1/n,\nunless the data is very heterogeneous")
    axes.legend(frameon=False)
    tidy(axes)
