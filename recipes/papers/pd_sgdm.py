"""Runs and tables for the claims of PD-SGDM and CPD-SGDM (arXiv 2008.10435).

1. With n workers, the noise floor falls to 1/n (`speedup`).
2. Gossip every p steps trains as well as an all-reduce at every step, with far less traffic (`ring`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rich.table import Table

from decent_opt.recipes.papers import nets, ring
from decent_opt.recipes.papers.speedup import noise_left
from decent_opt.recipes.papers.study import Row, Run, over_seeds

STEPS = 800
WORKERS = (1, 2, 4, 8, 16)
ALIKE: dict[str, Any] = {"period": 4, "differ": 0.0}
DIFFERENT: dict[str, Any] = {"period": 16, "differ": 1.0}


def runs(full: bool) -> list[Run]:
    """List the runs, longest first: one seed and the convolutional net, or three seeds and both nets if `full`."""
    seeds = range(3 if full else 1)
    classifiers = [nets.RESIDUAL, nets.CONVOLUTIONAL] if full else [nets.CONVOLUTIONAL]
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
