"""Loss against time by method and link, from what speed.py and loss.py have measured.

    python -m benchmarks.time_to_loss                              tables, and benchmarks/results/time_to_loss.svg
    python -m benchmarks.time_to_loss --workers 8 --millions 20 --all
    python -m benchmarks.time_to_loss --tasks gpt2 --millions 124.4 --compute 1 --optimizer adamw

A step of loss.py's runs is taken to last as long as speed.py measured it, for the model and the computation there. The
time to DDP's loss is the time until the loss is within 0.5 % of the one that DDP ends with, both as means of the seeds
that the method was run with. Of a method that was run with several options the best at each link is shown, and ours
without an option; with `--all` each.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from matplotlib.backends.backend_svg import FigureCanvasSVG
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from benchmarks import jsonl, loss, speed, step_time
from benchmarks.methods import without_lr
from decent_opt.recipes.picture import COLOURS, STYLES

WITHIN = 0.005
PICTURE = jsonl.RESULTS / "time_to_loss.svg"
HEAD = (
    "method",
    "seeds",
    "loss at the end",
    "to DDP's",
    "s per step",
    "computes",
    "MB per step",
    "time to DDP's loss",
    "DDP = 1",
)


@dataclass(frozen=True)
class Line:
    """A method on a link, with the mean of its seeds.

    Attributes:
        curve: (seconds, loss).
        excess: the last loss over DDP's, less 1.
        reached: seconds until the loss is within 0.5 % of DDP's last; None: never.
        computes: share of a step in which it computes.
        sent: bytes that a host sends per step.
    """

    task: str
    mbit: int
    method: str
    seeds: int
    curve: list[tuple[float, float]]
    excess: float
    reached: float | None
    step: float
    computes: float
    sent: float


def join(speeds: Sequence[jsonl.Row], losses: Sequence[jsonl.Row]) -> list[Line]:
    """All methods that both have measured, for every task and link where DDP is among them.

    Args:
        speeds, losses: rows of one size of the model and one number of workers.
    """
    lines = []
    for task in dict.fromkeys(row["task"] for row in losses):
        runs: dict[str, dict[int, list[tuple[int, float]]]] = {}
        for row in losses:
            if row["task"] == task:
                runs.setdefault(row["method"], {})[row["seed"]] = row["curve"]
        base = runs.get("ddp", {})
        paired = {method: [seed for seed in curves if seed in base] for method, curves in runs.items()}
        for mbit in sorted({row["mbit"] for row in speeds}):
            timed = {row["method"]: row for row in speeds if row["mbit"] == mbit}
            for method, seeds in paired.items():
                if not seeds or (row := timed.get(without_lr(method))) is None:
                    continue
                curve = mean([runs[method][seed] for seed in seeds])
                end = mean([base[seed] for seed in seeds])[-1][1]
                seconds = [(step * row["seconds"], value) for step, value in curve]
                share = row["alone"] / row["seconds"]
                reached, excess = first_below(seconds, end * (1 + WITHIN)), curve[-1][1] / end - 1
                numbers = row["seconds"], share, row["bytes"]
                lines.append(Line(task, mbit, method, len(seeds), seconds, excess, reached, *numbers))
    return lines


def mean(curves: Sequence[Sequence[tuple[int, float]]]) -> list[tuple[int, float]]:
    """The mean curve of several seeds."""
    return [(points[0][0], statistics.mean(loss for _, loss in points)) for points in zip(*curves, strict=True)]


def first_below(curve: Sequence[tuple[float, float]], goal: float) -> float | None:
    """When the curve first comes down to the goal, on a straight line between two points."""
    for (start, before), (end, after) in itertools.pairwise(curve):
        if after <= goal:
            return start + (end - start) * max(0.0, (before - goal) / (before - after)) if before > goal else start
    return None


def best(lines: Sequence[Line]) -> list[Line]:
    """Of each method, on each link, the options with which it is soonest at DDP's loss, or nearest to it at the end."""
    chosen: dict[tuple[str, int, str], Line] = {}
    for line in sorted(lines, key=rank):
        chosen.setdefault((line.task, line.mbit, line.method.partition(":")[0]), line)
        if line.method == "ours" and line not in chosen.values():  # what users get without an option
            chosen[line.task, line.mbit, ""] = line
    return list(chosen.values())


def rank(line: Line) -> tuple[float, float]:
    """Sorts the soonest first, and those that never arrive by their last loss."""
    return (float("inf") if line.reached is None else line.reached, line.excess)


def is_ddp(line: Line) -> bool:
    """Whether the others are compared with it."""
    return line.method.partition(":")[0] == "ddp"


def table(lines: Sequence[Line]) -> list[str]:
    """Markdown, a table for each task and link."""
    text = []
    for task, mbit in dict.fromkeys((line.task, line.mbit) for line in lines):
        shown = sorted((line for line in lines if (line.task, line.mbit) == (task, mbit)), key=rank)
        base = next(line.reached for line in shown if is_ddp(line))
        text += ["", f"**{task}, {mbit} Mbit/s**", "", f"| {' | '.join(HEAD)} |", "|---" * len(HEAD) + "|"]
        for line in shown:
            time, ratio = "never", ""
            if line.reached is not None and base:
                time, ratio = f"{line.reached:.0f} s", f"{line.reached / base:.3f}"
            cells = [line.method, str(line.seeds), f"{line.curve[-1][1]:.3f}", f"{100 * line.excess:+.1f} %"]
            cells += [f"{line.step:.3f}", f"{100 * line.computes:.0f} %", f"{line.sent / 1e6:.2f}", time, ratio]
            text.append(f"| {' | '.join(cells)} |")
    return text[1:]


def draw(lines: Sequence[Line], path: Path) -> None:
    """Save the picture: a row for each task, a column for each link; the dashed line is where DDP ends."""
    tasks, links = (list(dict.fromkeys(values)) for values in zip(*((x.task, x.mbit) for x in lines), strict=True))
    names = sorted({line.method for line in lines})
    looks = {
        name: {"color": COLOURS[i % len(COLOURS)], "linestyle": STYLES[1:][i // len(COLOURS) % 3], "linewidth": 1.6}
        for i, name in enumerate(names)
    }
    figure = Figure(figsize=(1.5 + 4 * max(2, len(links)), 1 + 3.6 * len(tasks)), layout="constrained")
    FigureCanvasSVG(figure)
    panels = figure.subplots(len(tasks), len(links), sharey="row", squeeze=False)
    for task, row in zip(tasks, panels, strict=True):
        for mbit, axes in zip(links, row, strict=True):
            here = [line for line in lines if (line.task, line.mbit) == (task, mbit)]
            for line in here:
                # What is before the first evaluation would hide the rest, and has no place on a logarithmic axis.
                seconds, values = zip(*(point for point in line.curve if point[0] > 0), strict=True)
                axes.plot(seconds, values, **looks[line.method])
            end = next(line.curve[-1][1] for line in here if is_ddp(line))
            axes.axhline(end, color="#666666", linestyle="--", linewidth=0.8)
            axes.set(xscale="log", xlabel="seconds (log scale)", title=f"{task}, {mbit} Mbit/s")
            axes.xaxis.set_major_formatter("{x:g}")
            axes.grid(True, which="major", color="#dddddd", linewidth=0.6)
            axes.spines[["top", "right"]].set_visible(False)
        row[0].set_ylabel("test loss")
    handles = [Line2D([], [], label=name, **look) for name, look in looks.items()]
    figure.legend(handles=handles, loc="outside lower center", ncols=4, frameon=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--millions", type=float, default=5.0, help="parameters of the model whose speed counts")
    parser.add_argument("--compute", type=float, default=0.25, help="seconds that the computation of its steps takes")
    parser.add_argument("--optimizer", choices=step_time.OPTIMIZERS, default="sgd", help="of these steps")
    parser.add_argument("--tasks", nargs="+", choices=loss.TASKS | loss.PRETRAINED, default=list(loss.TASKS))
    parser.add_argument("--all", action="store_true", help="every set of options, not only the best of each method")
    parser.add_argument("--picture", type=Path, help="default: time_to_loss.svg; with --tasks none")
    options = parser.parse_args()
    job = {"hosts": options.workers, **{name: getattr(options, name) for name in ("millions", "compute", "optimizer")}}
    speeds = [row for row in jsonl.read(speed.RESULTS) if job.items() <= row.items()]
    losses = [r for r in jsonl.read(loss.RESULTS) if r["workers"] == options.workers and r["task"] in options.tasks]
    lines = join(speeds, losses)
    if not lines:
        raise SystemExit("time_to_loss: nothing was measured with DDP; run speed.py and loss.py first")
    lines = lines if options.all else best(lines)
    print("\n".join(table(lines)))
    picture = options.picture or (PICTURE if options.tasks == list(loss.TASKS) else None)
    if picture:
        draw(lines, picture)
        print(f"\n{picture}")


if __name__ == "__main__":
    main()
