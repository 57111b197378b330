"""Draw the tables and the chart from the stored runs, however few there are."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import matplotlib
from matplotlib.figure import Figure

from benchmarks.jsonl import Row, select
from benchmarks.markdown import markdown, spread
from benchmarks.second_host import plan
from benchmarks.second_host.plan import SLOW, host_step_seconds, schedules, timed_rows
from benchmarks.second_host.protocol import (
    ALONE,
    JOB,
    METHODS,
    PLAIN,
    ROUND_TRIPS,
    USUAL_LR,
    link_seconds,
    seconds_alone,
)
from benchmarks.time_to_quality.protocol import SEEDS
from decent_opt.theory.workload import GPU_MODELS, UTILIZATION, ModelShape

OURS = "#1f6feb"
OTHERS = "#6e7781"
GPU_HOSTS = ((1, "rtx4090", 32768), (1, "a100", 32768), (8, "a100", 32768), (8, "h100", 32768), (8, "h100", 131072))
LINKS = {100: "100 Mbit/s, round trip of 20 ms", 1000: "1 Gbit/s"}
INTRODUCTION = """# The second host: all results

`python -m benchmarks.second_host report` writes this page from the stored runs. See \
[the protocol](../second_host/PROTOCOL.md).

All runs fine-tune distilgpt2 (46M parameters) with AdamW. The *speed-up* is the time that one host needs to reach a \
run's test loss, divided by that run's whole time. Figures of several seeds are their mean, with their range. \
† marks an extrapolated time, and ‡ a run during which the machine was slow in every attempt. The last column is the \
CPU time of the forward pass, which no method changes. Between rows with the same batch, it shows how much \
the machine's speed has varied."""
FORWARD = "Forward, ms per token"


def ranking(rows: Sequence[Row], mbit: int) -> list[list[Row]]:
    """Return each measured method's runs at a bandwidth, beginning with the fastest method."""
    found = [runs for method in METHODS if (runs := timed_rows(rows, method, mbit))]
    return sorted(found, key=lambda runs: -fmean(run["speedup"] for run in runs))


def tables(rows: Sequence[Row]) -> str:
    """Return the page of all results."""
    parts = [INTRODUCTION]
    if count := len(plan.missing(rows)):
        parts.append(f"**These results are partial: at least {count} runs are missing.**")
    for mbit in ROUND_TRIPS:
        parts += [f"## Two hosts, {LINKS[mbit]}", _table([_timed_line(rows, runs) for runs in ranking(rows, mbit)])]
    parts += ["## The loss at equal tokens", _equal_tokens(rows), "## Four hosts", _four_hosts(rows)]
    parts += ["## One host", *_one_host(rows), "## GPU clusters with the same ratio", *_same_ratio(rows)]
    return "\n\n".join(parts) + "\n"


def draw(rows: Sequence[Row], path: Path) -> None:
    """Save a panel per bandwidth, with a bar per method and a line at one host."""
    figure = Figure(figsize=(10, 4.6))
    # The rounding errors of an automatic layout could change the file's element IDs.
    figure.subplots_adjust(left=0.235, right=0.99, bottom=0.16, top=0.83, wspace=0.9)
    figure.suptitle("How much sooner do two hosts reach the same loss than one?", fontweight="bold")
    caption = "Blue: decent-opt. Gray: torch alone. Whole runs of distilgpt2 (46M) on CPUs. Lines: three seeds."
    caption += " † Extrapolated. ‡ On a slow CPU."
    figure.supxlabel(caption, fontsize=9)
    for mbit, panel in zip(ROUND_TRIPS, figure.subplots(1, len(ROUND_TRIPS), sharex=True), strict=True):
        methods = ranking(rows, mbit)
        for line, runs in enumerate(methods):
            speedups = [run["speedup"] for run in runs]
            panel.barh(line, fmean(speedups), color=OURS if METHODS[runs[0]["method"]].config else OTHERS)
            if len(runs) > 1:
                panel.plot([min(speedups), max(speedups)], [line, line], "|-", color="black", linewidth=1)
            text = f"{fmean(speedups):.2f}{_mark(runs[0])}"
            backing = {"color": "white", "pad": 0.5}
            place = (max(speedups), line)
            panel.annotate(text, place, (4, 0), textcoords="offset points", va="center", fontsize=9, bbox=backing)
        panel.axvline(1, color="black", linewidth=1.2)
        panel.text(1, 1, "one host", transform=panel.get_xaxis_transform(), ha="center", va="bottom", fontsize=9)
        panel.set_yticks(range(len(methods)), [_label(runs[0]).replace("`", "") for runs in methods], fontsize=9)
        panel.set_title(LINKS[mbit], fontsize=10, fontweight="bold", pad=16)
        panel.set(xlabel="Speed-up over one host", ylim=(len(METHODS) - 0.4, -0.6))
        panel.margins(x=0.17)
        panel.spines[["top", "right"]].set_visible(False)
    with matplotlib.rc_context({"svg.hashsalt": "fixed", "svg.fonttype": "none"}):  # The same runs give the same file.
        figure.savefig(path, metadata={"Date": None})


def _timed_line(rows: Sequence[Row], runs: Sequence[Row]) -> dict[str, str]:
    first = runs[0]
    alone = [seconds_alone(run["loss"], schedules(rows, run["seed"])) for run in runs]
    return {
        "Method": _label(first),
        "Seeds": _seeds(runs),
        "Test loss": spread([run["loss"] for run in runs], ".3f"),
        "Bits per parameter, in all": "" if first["kind"] == "short" else f"{first['bits']:.0f}",
        "Seconds": spread([run["seconds"] for run in runs], ".0f") + _mark(first),
        "One host needs": spread(alone, ".0f"),
        "Speed-up": spread([run["speedup"] for run in runs], ".2f"),
        FORWARD: _forward(runs),
    }


def _equal_tokens(rows: Sequence[Row]) -> str:
    """Compare the losses of seed 0 on two hosts, in which all methods have seen the same tokens."""
    usual = select(rows, kind="loss", lr=USUAL_LR)
    columns = {
        "Tuned rate": {method: timed_rows(rows, method, SLOW) for method in METHODS},
        f"Rate {USUAL_LR:g}": {method: select(usual, method=method) for method in METHODS},
    }
    lines = []
    for method in METHODS:
        line = {"Method": _label({"method": method, "setting": plan.run_of(rows, method, SLOW).setting})}
        for title, runs in columns.items():
            own, plain = (select(runs[name], seed=SEEDS[0]) for name in (method, PLAIN))
            line[title] = (
                f"{own[0]['loss']:.3f} ({own[0]['loss'] / plain[0]['loss'] - 1:+.1%})" if own and plain else ""
            )
        lines.append(line)
    halves = [
        f" At {USUAL_LR:g}, one host with half of them ends at {run['loss']:.3f}." for run in select(usual, hosts=1)
    ]
    return f"{markdown(lines)}\n\nAll rows have seen the same tokens, with seed 0.{''.join(halves)}"


def _four_hosts(rows: Sequence[Row]) -> str:
    lines = []
    for run in select(rows, kind="loss", hosts=4):
        line = {"Method": _label(run), "Test loss": f"{run['loss']:.3f}", "Bits per parameter": f"{run['bits']:.0f}"}
        for mbit in ROUND_TRIPS:
            line[f"Calculated speed-up, {mbit:,} Mbit/s"] = ""
            for two in select(timed_rows(rows, run["method"], mbit), seed=run["seed"]):
                seconds = two["seconds"] + link_seconds(run, mbit) - link_seconds(two, mbit)
                speedup = seconds_alone(run["loss"], schedules(rows, run["seed"])) / seconds
                line[f"Calculated speed-up, {mbit:,} Mbit/s"] = f"{speedup:.2f}"
        lines.append(line)
    return _table(lines)


def _one_host(rows: Sequence[Row]) -> list[str]:
    runs = select(rows, kind="time", method=ALONE)
    lines = []
    for steps in sorted({run["steps"] for run in runs}):
        own = select(runs, steps=steps)
        line = {"Steps": str(steps), "Seeds": _seeds(own), "Test loss": spread([run["loss"] for run in own], ".3f")}
        lines.append(line | {"Seconds": spread([run["seconds"] for run in own], ".0f"), FORWARD: _forward(own)})
    first = runs[0]
    tuned = f"Tuning chose {first['sequences'] * JOB.context} tokens per step, and a rate of {first['lr']:g}."
    return [tuned, markdown(lines), f"All times are from this CPU: {first['cpu']}."]


def _same_ratio(rows: Sequence[Row]) -> list[str]:
    """Calculate the bandwidths at which GPU hosts compute as long per bit of traffic as the benchmark's hosts."""
    bits = {mbit: host_step_seconds(rows) * mbit * 1e6 / rows[0]["parameters"] for mbit in ROUND_TRIPS}
    model = ModelShape.typical(1e9)  # Compute and traffic both grow with its size.
    lines = []
    for gpus, name, tokens in GPU_HOSTS:
        seconds = model.step_seconds(GPU_MODELS[name], tokens, frozen=False)
        line = {"Each host has": f"{gpus} x {name.upper()}", "Tokens per GPU and step": f"{tokens:,}"}
        lines.append(
            line
            | {f"Like {mbit:,} Mbit/s": f"{bits[mbit] * model.parameters / seconds / 1e9:.2g} Gbit/s" for mbit in bits}
        )
    ratios = " and ".join(f"{bits[mbit]:.2g}" for mbit in bits)
    text = (
        f"While a host computes one step, the two links carry {ratios} bits per parameter. A GPU host has the same "
        f"ratio at the bandwidths below, whatever the model's size. They are calculated for training all weights at "
        f"{UTILIZATION:.0%} of the peak bf16 throughput. Twice the tokens need half the bandwidth."
    )
    return [text, markdown(lines)]


def _table(lines: Sequence[dict[str, str]]) -> str:
    return markdown(lines) if lines else "These runs are missing."


def _forward(runs: Sequence[Row]) -> str:
    return spread([1000 * run["forward_seconds"] / (run["sequences"] * JOB.context) for run in runs], ".2f")


def _seeds(runs: Sequence[Row]) -> str:
    timed = sum("has_borrowed_time" not in run for run in runs)
    return str(timed) if timed == len(runs) else f"{len(runs)} ({timed} timed)"


def _label(run: Row) -> str:
    return METHODS[run["method"]].label.format(run["setting"])


def _mark(run: Row) -> str:
    return " †" * (run["kind"] == "short") + " ‡" * ("is_slow" in run)
