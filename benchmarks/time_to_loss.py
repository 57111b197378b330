"""Time until each method reaches DDP's loss with AdamW, at 100 Mbit/s and 1 Gbit/s.

    python -m benchmarks.time_to_loss                         print the stored results, and measure what is missing
    python -m benchmarks.time_to_loss --results runs/bench    measure everything again, which takes about 90 minutes

The time is the number of steps multiplied by the step time, both for the same GPT on four workers:

1. real_models.py trains the model from scratch with each method. The target is 0.5 % above DDP's final loss.
2. speed.py times each method on emulated hosts. The forward and backward passes sleep for 0.25 s in total, in place of
   a GPU, while the optimizer, the compression and the communication really run.

Measuring needs root, iproute2 and an otherwise idle machine; see cluster.py.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks import jsonl, real_models, speed
from decent_opt.recipes.support.picture import COLOURS

LABELS = {
    "ddp": "DDP",
    "ddp-bf16": "DDP with the bf16 hook",
    "powersgd:rank=16": "DDP with PowerSGD, rank 16",
    "powersgd:rank=32": "DDP with PowerSGD, rank 32",
    "allreduce": "Quantized all-reduce, 4 bits",
    "allreduce:bits=2": "Quantized all-reduce, 2 bits",
    "onebit": "1-bit sync",
}
LINKS = {mbit: speed.link_name(mbit) for mbit in (100, 1000)}
TASK = "scratch"
TOLERANCE = 0.005
JOB = {"model": "gpt", "hosts": real_models.TASKS[TASK].workers, "optimizer": "adamw", "compute": 0.25}
# With DDP's default of 25 MiB, this model would fit into one bucket, and DDP could not overlap as it usually does.
BUCKET_MIB = 4
# The 1-bit sync blocks at first and overlaps later, so its two phases are timed separately.
ONEBIT_PHASES = ([1, 64], [65, 160])

Curve = Sequence[Sequence[float]]


@dataclass(frozen=True)
class Result:
    """One method on one link.

    Attributes:
        curve: The validation loss over time, as (seconds, loss).
        step_seconds: The step time in the last phase of training.
        bytes_per_step: What one host sends per step in that phase.
    """

    curve: Curve
    step_seconds: float
    bytes_per_step: float


Results = dict[tuple[str, int], Result]


def speed_cells(method: str, mbit: int) -> list[jsonl.Row]:
    """Return the measurements that time a method on a link, one for each phase of training."""
    if method == "onebit":
        return [{"method": method, "mbit": mbit, **JOB, "window": window} for window in ONEBIT_PHASES]
    separator = "," if ":" in method else ":"
    return [{"method": f"{method}{separator}bucket_cap_mb={BUCKET_MIB}", "mbit": mbit, **JOB}]


def elapsed(steps: float, phases: Sequence[jsonl.Row]) -> float:
    """Return the seconds that the first `steps` steps take. The last phase lasts until the end of training."""
    starts = [0, *(phase["window"][1] for phase in phases[:-1])]
    ends = [*starts[1:], steps]
    lengths = [max(0, min(steps, end) - start) for start, end in zip(starts, ends, strict=True)]
    return sum(length * phase["seconds"] for length, phase in zip(lengths, phases, strict=True))


def combine(losses: Sequence[jsonl.Row], speeds: Sequence[jsonl.Row]) -> Results:
    """Turn the loss over steps into the loss over time, for each method and link."""
    results = {}
    for method, mbit in itertools.product(LABELS, LINKS):
        run = jsonl.find(losses, {"task": TASK, "method": method, "seed": 0})
        phases = [jsonl.find(speeds, cell) for cell in speed_cells(method, mbit)]
        curve = [(elapsed(step, phases), loss) for step, loss in run["curve"]]
        results[method, mbit] = Result(curve, phases[-1]["seconds"], phases[-1]["bytes"])
    return results


def time_to(target: float, curve: Curve) -> float | None:
    """Return when the loss first falls to `target`, interpolated between evaluations, or None if it never does."""
    for (start, before), (end, after) in itertools.pairwise(curve):
        if before > target >= after:
            return start + (end - start) * (before - target) / (before - after)
    return None


def final_loss(results: Results, method: str) -> float:
    """Return the loss after the last step, which does not depend on the link."""
    return results[method, min(LINKS)].curve[-1][1]


def target_loss(results: Results) -> float:
    """Return the loss that counts as reaching DDP's."""
    return final_loss(results, "ddp") * (1 + TOLERANCE)


def table(results: Results) -> list[str]:
    """Return the manual's table: final losses, step times, and times to the target with their speedups over DDP."""
    links = LINKS.values()
    header = ["Method", "Final loss vs. DDP", "MB per step"]
    header += [f"Step, {link}" for link in links] + [f"Time to target, {link}" for link in links]
    lines = [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    times = {key: time_to(target_loss(results), result.curve) for key, result in results.items()}
    for method, label in LABELS.items():
        gap = final_loss(results, method) / final_loss(results, "ddp") - 1
        sent = results[method, min(LINKS)].bytes_per_step
        cells = [label, "" if method == "ddp" else f"{gap:+.2%}", f"{sent / 1e6:.1f}"]
        cells += [f"{results[method, mbit].step_seconds:.2f} s" for mbit in LINKS]
        for mbit in LINKS:
            seconds = times[method, mbit]
            baseline = times["ddp", mbit]
            cells.append(f"{seconds:.0f} s ({baseline / seconds:.1f}x)" if seconds and baseline else "not reached")
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def draw(results: Results, path: Path) -> None:
    """Plot the loss over time, with one panel for each link."""
    figure = Figure(figsize=(10.5, 4.2), layout="constrained")
    panels = figure.subplots(1, len(LINKS), sharey=True)
    for axes, (mbit, link) in zip(panels, LINKS.items(), strict=True):
        for (method, label), color in zip(LABELS.items(), COLOURS, strict=False):
            points = results[method, mbit].curve[1:]  # The untrained model's loss would flatten the rest.
            style = "--" if label.startswith("DDP") else "-"
            axes.plot(
                [seconds / 60 for seconds, _ in points], [loss for _, loss in points], style, c=color, label=label
            )
        axes.axhline(target_loss(results), c="#666666", ls=":", lw=1, label="target: DDP's final loss + 0.5%")
        axes.set(title=f"{link} between {JOB['hosts']} hosts", xlabel="training time (minutes)", xlim=0)
        axes.grid(color="#dddddd", linewidth=0.6)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("validation loss")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=jsonl.RESULTS, help="the folder of the results and the plot")
    folder = parser.parse_args().results
    speeds = folder / "time_to_loss.jsonl"
    losses = folder / real_models.RESULTS.name
    speed.measure_missing([cell for mbit in LINKS for method in LABELS for cell in speed_cells(method, mbit)], speeds)
    real_models.measure([TASK], list(LABELS), [0], losses)
    results = combine(jsonl.read(losses), jsonl.read(speeds))
    picture = folder / "time_to_loss.svg"
    draw(results, picture)
    print(*table(results), "", picture, sep="\n")


if __name__ == "__main__":
    main()
