"""Runs, tables and plots for PD-SGDM and CPD-SGDM (arXiv 2008.10435).

1. With n workers, the noise floor falls to 1/n (`noise_left`).
2. Gossip every p steps trains as well as an all-reduce at every step, with far less traffic (`ring`).

The first claim is measured in matrix form, on noisy quadratics, whose exact gradient is known.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from rich.table import Table

from decent_opt.recipes.papers import ring
from decent_opt.recipes.papers.study import Row, Run, over_seeds
from decent_opt.recipes.support.picture import tidy
from decent_opt.simulation import noisy_quadratics
from decent_opt.topology import make_topology

STEPS = 800
BURN_IN = 500  # steps before `noise_left` measures
WORKERS = (1, 2, 4, 8, 16)
ALIKE: dict[str, Any] = {"period": 4, "differ": 0.0}
DIFFERENT: dict[str, Any] = {"period": 16, "differ": 1.0}


def runs(full: bool) -> list[Run]:
    """List the runs, longest first: one seed and the convolutional net, or three seeds and both nets if `full`."""
    seeds = range(3 if full else 1)
    classifiers = [ring.RESIDUAL, ring.CONVOLUTIONAL] if full else [ring.CONVOLUTIONAL]
    data = ring.data_name()
    return [
        *(
            Run(ring.train, {"method": method, "net": net, "data": data, "seed": seed, "steps": STEPS})
            for net in classifiers
            for seed in seeds
            for method in ring.METHODS
        ),
        *(
            Run(noise_left, {"workers": n, **case, "seed": seed})
            for n in reversed(WORKERS)
            for seed in seeds
            for case in (ALIKE, DIFFERENT)
        ),
    ]


def groups(rows: Sequence[Row], net: str) -> dict[str, list[Row]]:
    """Group the runs of a network by method, with one run per seed."""
    mine = [row for row in rows if row.get("net") == net]
    return {method: [row for row in mine if row["method"] == method] for method in ring.METHODS if mine}


def to_all_reduce(found: dict[str, list[Row]], method: str) -> tuple[float, float]:
    """Return a method's accuracy minus the all-reduce's in percentage points, and its standard error over seeds."""
    pairs = zip(found[method], found[ring.ALL_REDUCE], strict=True)
    return over_seeds([{"points": 100 * (a["accuracy"] - b["accuracy"])} for a, b in pairs], "points")


def fewer_bytes(found: dict[str, list[Row]], method: str) -> float:
    """Return the all-reduce's bytes divided by a method's, or 0 if the method sends nothing."""
    sent = found[method][0]["MB sent"]
    return found[ring.ALL_REDUCE][0]["MB sent"] / sent if sent else 0.0


def tables(rows: Sequence[Row]) -> list[Table]:
    """Build a table of accuracy by method for each network, and one of the noise floor by number of workers."""
    made = []
    for net in dict.fromkeys(row["net"] for row in rows if "net" in row):
        found = groups(rows, net)
        first = found[ring.ALL_REDUCE]
        table = Table(title=f"{ring.WORKERS} workers, {first[0]['data']}, {net}; seeds: {len(first)}")
        table.add_column("method", no_wrap=True)
        for column in ("accuracy", "points vs all-reduce", "test loss", "MB sent per worker", "traffic reduction"):
            table.add_column(column, justify="right")
        for method, mine in found.items():
            (points, error), fewer = to_all_reduce(found, method), fewer_bytes(found, method)
            table.add_row(
                method,
                f"{over_seeds(mine, 'accuracy')[0]:.1%}",
                "" if method == ring.ALL_REDUCE else f"{points:+.1f}" + f" ± {error:.1f}" * (error > 0),
                f"{over_seeds(mine, 'loss')[0]:.3f}",
                f"{mine[0]['MB sent']:.2f}",
                f"{fewer:.0f}" if fewer else "",
            )
        made.append(table)
    speedup = Table(title="Noise floor of n workers times n, relative to one worker: 1 means linear speedup")
    speedup.add_column("workers", justify="right")
    speedup.add_column("IID data, p=4", justify="right")
    speedup.add_column("non-IID data, p=16", justify="right")
    alike, different = (speedups(rows, **case) for case in (ALIKE, DIFFERENT))
    for n in WORKERS:
        speedup.add_row(str(n), f"{n * alike[n]:.2f}", f"{n * different[n]:.2f}")
    return [*made, speedup]


def speedups(rows: Sequence[Row], period: int, differ: float) -> dict[int, float]:
    """Map each number of workers to its noise floor, relative to a single worker."""
    case = {"period": period, "differ": differ}.items()
    left = {n: over_seeds([r for r in rows if case <= r.items() and r["workers"] == n], "left")[0] for n in WORKERS}
    return {n: value / left[1] for n, value in left.items()}


# -- linear speedup ----------------------------------------------------------------------------------------------------


def noise_left(workers: int, period: int, differ: float, seed: int, steps: int = 3000) -> dict[str, float]:
    """Measure the steady-state mean of ||grad f(xbar)||^2 at a constant learning rate.

    Args:
        workers: The number of workers, n.
        period: The number of steps between two syncs, p.
        differ: The heterogeneity: how far the minima of the workers' losses are from 0, and thus from each other.
        seed: The seed of the problem and its noise.
        steps: The number of steps to average over.
    """
    problem = noisy_quadratics(workers, 50, heterogeneity=differ, sigma=1.0, seed=seed)
    W = torch.tensor(make_topology("ring", workers).matrix(0))
    X = problem.optimum.repeat(workers, 1)  # one row per worker
    momentum = torch.zeros_like(X)
    total = 0.0
    for step in range(1, BURN_IN + steps + 1):
        momentum = 0.9 * momentum + torch.stack([problem.gradient(k, x, step) for k, x in enumerate(X)])
        X = X - 0.004 * momentum
        if step % period == 0:
            X = W @ X
        if step > BURN_IN:
            total += float(problem.mean_gradient(X.mean(dim=0)).square().sum())
    return {"left": total / steps}


# -- plots -------------------------------------------------------------------------------------------------------------

COLOURS = {"all-reduce": "#000000", "one worker alone": "#999999", "local SGD": "#CC79A7"}
COLOURS |= {"PD-SGDM": "#0072B2", "CPD-SGDM fresh": "#D55E00"}
STYLES: dict[str, Any] = {"": "-", "p=4": "-", "p=8": "--", "p=16": ":"}


def draw(rows: Sequence[Row], path: Path) -> list[Path]:
    """Save one figure per network, and return their paths. `path` is used for the convolutional net."""
    written = []
    for net, ending in ((ring.CONVOLUTIONAL, ""), (ring.RESIDUAL, "-residual")):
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
