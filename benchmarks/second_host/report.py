"""Draw the tables and the chart from the stored runs, however few there are."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.jsonl import Row, select
from benchmarks.markdown import markdown
from benchmarks.second_host import plan
from benchmarks.second_host.protocol import (
    ALONE,
    BITS_PER_STEP,
    COMPARISONS,
    METHODS,
    TRAINER_COMPARISONS,
    TUNED_LR,
    USUAL_LR,
    Comparison,
    TrainerComparison,
    comparison_of,
)
from decent_opt.planner.workload import GPU_MODELS, UTILIZATION, ModelShape

OURS = "#1f6feb"
OTHERS = "#8c959f"
GPU_HOSTS = ((1, "rtx4090", 32768), (1, "a100", 32768), (8, "a100", 32768), (8, "h100", 32768), (8, "h100", 131072))
HOSTS = {2: "Two hosts", 4: "Four hosts"}
RATES = {USUAL_LR: "usual learning rate", TUNED_LR: "tuned learning rate"}
INTRODUCTION = """# More hosts: all results

`python -m benchmarks.second_host report` writes this page from the stored runs. See \
[the protocol](../second_host/PROTOCOL.md).

All runs fine-tune distilgpt2 (46M parameters) with AdamW. The *speed-up* is the time that one host needs to reach a \
run's test loss, divided by that run's whole time. Figures are the median of the turns, with their range. † marks an \
extrapolated time. Those rows have a loss only for the first seed, so all of their turns are compared with one host's \
first. The last column is the CPU time of the forward pass. It shows how much the machine's speed has varied, though \
the emulated link also raises it for methods that send while they compute."""
TRAINER_INTRODUCTION = """# More hosts with a GPU's proportions: all results

`python -m benchmarks.second_host report --job trainer` writes this page from the stored runs. See \
[the protocol](../second_host/PROTOCOL.md#the-job-with-a-gpus-proportions).

All runs fine-tune one block of SmolLM2 (4.7M parameters) with the Trainer and AdamW. The columns are those of \
[the other job](second_host.md)."""
CAPTION = """Each bar is one host's time to that run's final loss, divided by the run's time. Gaps below 20% are ties.
Blue: decent-opt without options. Gray: torch and torchft. Whole runs of distilgpt2 (46M) on CPUs.
Whiskers show the range of the seeds, and other bars are single runs. † Extrapolated from a few steps."""
PAIRS = """`sparse` was added after the runs above, so `cpd` was timed again beside it, and one host was not. \
**Compare these seconds only with each other.** *Speed / `cpd`'s* compares the two runs of a seed at the same loss. \
The *speed-up* is **calculated, not measured**: that ratio times the speed-up of `cpd` above. It assumes that `cpd` \
and one host have changed their speed alike since then. DDP's loss is also that of the earlier runs."""
FORWARD = "Forward, ms per token"


def ranking(rows: Sequence[Row], comparison: Comparison) -> list[list[Row]]:
    """Return each measured method's results in a comparison, beginning with the fastest method."""
    found = [runs for method in comparison.methods if (runs := list(plan.results(rows, method, comparison)))]
    return sorted(found, key=lambda runs: -speedup(runs))


def speedup(runs: Sequence[Row]) -> float:
    """Return the figure of a method's results."""
    return median(run["speedup"] for run in runs)


def measured(rows: Sequence[Row], comparisons: Sequence[Comparison] = COMPARISONS) -> list[Comparison]:
    """Return the comparisons that have results."""
    return [comparison for comparison in comparisons if ranking(rows, comparison)]


def tables(rows: Sequence[Row]) -> str:
    """Return the page of all results."""
    parts = [INTRODUCTION, *_comparisons(rows, COMPARISONS), *_pairs(rows)]
    parts += ["## Tuning", _tuning(rows), "## GPU clusters with the same ratio", *_same_ratio(rows)]
    return "\n\n".join(parts) + "\n"


def trainer_tables(rows: Sequence[Row]) -> str:
    """Return the page of the job with a GPU's proportions."""
    parts = [TRAINER_INTRODUCTION, *_comparisons(rows, TRAINER_COMPARISONS), "## Tuning", _tuning(rows)]
    return "\n\n".join(parts) + "\n"


def draw(rows: Sequence[Row], path: Path) -> None:
    """Save a panel per comparison, with a bar per method and a line at one host."""
    counts = sorted({comparison.hosts for comparison in measured(rows)}, reverse=True)
    bars = [len(Comparison(hosts, USUAL_LR).methods) for hosts in counts]
    height = 1.3 + 0.75 * len(counts) + 0.27 * sum(bars)
    figure = Figure(figsize=(10, height))
    # The rounding errors of an automatic layout could change the file's element IDs.
    figure.subplots_adjust(left=0.2, right=0.99, bottom=0.9 / height, top=1 - 1.0 / height, wspace=0.62, hspace=0.5)
    figure.suptitle("How many times sooner than one host is the same loss reached?", fontweight="bold")
    figure.supxlabel(CAPTION, fontsize=9)
    grid = figure.subplots(len(counts), len(RATES), sharex=True, squeeze=False, height_ratios=bars)
    for hosts, lines, panels in zip(counts, bars, grid, strict=True):
        for lr, panel in zip(RATES, panels, strict=True):
            comparison = Comparison(hosts, lr)
            _draw_bars(panel, ranking(rows, comparison))
            panel.set_title(_title(comparison), loc="right", fontsize=10, fontweight="bold", pad=16)
            panel.set(xlim=(0, max(counts)), ylim=(lines - 0.4, -0.6), xticks=range(max(counts) + 1))
            panel.tick_params(labelbottom=True)
    with matplotlib.rc_context({"svg.hashsalt": "fixed", "svg.fonttype": "none"}):  # The same runs give the same file.
        figure.savefig(path, metadata={"Date": None})


def _comparisons(rows: Sequence[Row], comparisons: Sequence[Comparison]) -> list[str]:
    parts = []
    for comparison in comparisons:
        parts.append(f"## {_title(comparison)}")
        if any(run.kind != "pair" for run in plan.missing(rows, comparison)):
            parts.append("**Runs of this comparison are missing**, so not every row has the protocol's turns.")
        if methods := ranking(rows, comparison):
            parts += [markdown([_line(runs) for runs in methods]), *_one_host(rows, comparison)]
    return parts


def _draw_bars(panel: Axes, methods: Sequence[Sequence[Row]]) -> None:
    for line, runs in enumerate(methods):
        speedups = [run["speedup"] for run in runs]
        panel.barh(line, speedup(runs), color=OURS if METHODS[runs[0]["method"]].config else OTHERS)
        if len(runs) > 1:
            panel.plot([min(speedups), max(speedups)], [line, line], "|-", color="black", linewidth=1)
        text = f"{speedup(runs):.2f}{_mark(runs[0])}"
        style = {"va": "center", "fontsize": 9, "bbox": {"color": "white", "pad": 0.5}}
        panel.annotate(text, (max(speedups), line), (4, 0), textcoords="offset points", **style)
    panel.axvline(1, color="black", linewidth=1.2)
    panel.text(1, 1, "one host", transform=panel.get_xaxis_transform(), ha="center", va="bottom", fontsize=9)
    labels = [METHODS[runs[0]["method"]].label.replace("`", "") for runs in methods]
    panel.set_yticks(range(len(methods)), labels, fontsize=9)
    panel.spines[["top", "right"]].set_visible(False)


def _line(runs: Sequence[Row]) -> dict[str, str]:
    first = runs[0]
    return {
        "Method": METHODS[first["method"]].label,
        "Settings": _settings(first),
        "Turns": str(len(runs)),
        "Speed-up": _median(runs, "speedup", ".2f"),
        "Seconds": _median(runs, "seconds", ".0f") + _mark(first),
        "One host needs": _median(runs, "seconds_alone", ".0f"),
        "Test loss": _median(runs, "loss", ".3f"),
        "Loss vs. DDP": _median(runs, "loss_gap", "+.1%"),
        "Bits per parameter, in all": f"{median(run['bits'] for run in runs):.0f}",
        FORWARD: _forward(runs),
    }


def _pairs(rows: Sequence[Row]) -> list[str]:
    lines = [
        {
            "Comparison": _title(comparison),
            "Method": METHODS[run["method"]].label,
            "Seed": str(run["seed"]),
            "Seconds": _median([run], "seconds", ".0f"),
            "Test loss": _median([run], "loss", ".3f"),
            "Loss vs. DDP": _median([run], "loss_gap", "+.1%"),
            "Speed / `cpd`'s": _median([run], "relative_speed", ".2f"),
            "Speed-up, calculated": _median([run], "speedup", ".2f"),
            "Bits per parameter, in all": f"{run['bits']:.0f}",
            FORWARD: _forward([run]),
            "Commit": run["commit"],
            "torch": run["torch"],
        }
        for comparison in COMPARISONS
        for run in plan.pairs(rows, comparison)
    ]
    return ["## `sparse` beside `cpd`", PAIRS, markdown(lines)] if lines else []


def _one_host(rows: Sequence[Row], comparison: Comparison) -> list[str]:
    runs = select(rows, kind="time", method=ALONE, **asdict(comparison))
    lines = []
    for steps in sorted({run["steps"] for run in runs}):
        own = select(runs, steps=steps)
        line = {
            "Steps": str(steps),
            "Test loss": _median(own, "loss", ".3f"),
            "Seconds": _median(own, "seconds", ".0f"),
        }
        lines.append(line | {FORWARD: _forward(own)})
    tokens = runs[0]["settings"]["sequences"] * comparison.job.context
    ratio = (
        f"While one of the hosts computes a step, its link carries {_ratio(rows, comparison):.2g} bits per parameter."
    )
    return [f"{ratio} The CPU was: {runs[0]['cpu']}. One host took {tokens:,} tokens per step:", markdown(lines)]


def _ratio(rows: Sequence[Row], comparison: Comparison) -> float:
    """Return the bits per parameter that a host's link carries while it computes a step."""
    if isinstance(comparison, TrainerComparison):
        return BITS_PER_STEP
    return plan.host_step_seconds(rows, comparison) * comparison.mbit * 1e6 / rows[0]["parameters"]


def _tuning(rows: Sequence[Row]) -> str:
    lines = []
    for run in sorted(select(rows, kind="tune"), key=lambda run: (-run["hosts"], run["method"], _settings(run))):
        comparison = comparison_of(run["hosts"], run["lr"])
        is_best = run["settings"] == plan.settings_of(rows, run["method"], comparison)
        line = {
            "Hosts": str(run["hosts"]),
            "Method": comparison.method(run["method"]).label,
            "Settings": _settings(run),
        }
        scores = {"Validation loss": f"{run['loss']:.3f}", "Bits per parameter, in all": f"{run['bits']:.0f}"}
        lines.append(line | scores | {"Chosen": "yes" if is_best else ""})
    return markdown(lines)


def _same_ratio(rows: Sequence[Row]) -> list[str]:
    """Calculate the bandwidths at which GPU hosts compute as long per bit of traffic as the benchmark's hosts."""
    ratios = [_ratio(rows, comparison) for comparison in measured(rows)]
    model = ModelShape.typical(1e9)  # Compute and traffic both grow with its size.
    lines = []
    for gpus, name, tokens in GPU_HOSTS:
        seconds = model.step_seconds(GPU_MODELS[name], tokens, frozen=False)
        line = {"Each host has": f"{gpus} x {name.upper()}", "Tokens per GPU and step": f"{tokens:,}"}
        rates = [bits * model.parameters / seconds / 1e9 for bits in ratios]
        lines.append(line | {"Bandwidth": f"{_span(rates)} Gbit/s"})
    text = (
        f"At the bandwidths below, a GPU host has the ratios of these comparisons, {_span(ratios)} bits per "
        f"parameter and step, whatever the model's size. They are calculated for training all weights at "
        f"{UTILIZATION:.0%} of the peak bf16 throughput. Twice the tokens need half the bandwidth."
    )
    return [text, markdown(lines)]


def _span(values: Sequence[float]) -> str:
    low, high = f"{min(values):.2g}", f"{max(values):.2g}"
    return low if low == high else f"{low} to {high}"


def _median(runs: Sequence[Row], key: str, spec: str) -> str:
    values = [run[key] for run in runs if run[key] is not None]
    if not all(map(math.isfinite, values)):
        return "diverged"
    if len(set(values)) < 2:
        return f"{values[0]:{spec}}" if values else ""
    return f"{median(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"


def _forward(runs: Sequence[Row]) -> str:
    job = comparison_of(runs[0]["hosts"], runs[0]["lr"]).job
    tokens = runs[0]["settings"].get("sequences", job.sequences) * job.context
    return _median([{"ms": 1000 * run["forward_seconds"] / tokens} for run in runs], "ms", ".2f")


def _settings(run: Row) -> str:
    return ", ".join(f"{name.replace('_', ' ')} {value:g}" for name, value in run["settings"].items())


def _title(comparison: Comparison) -> str:
    rate = RATES[USUAL_LR if comparison.is_at_usual_rate else TUNED_LR]
    return f"{HOSTS[comparison.hosts]}, {rate} ({comparison.lr:g}), {comparison.link}"


def _mark(run: Row) -> str:
    return " †" if run["steps"] < comparison_of(run["hosts"], run["lr"]).job.steps else ""
