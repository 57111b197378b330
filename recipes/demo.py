"""Train small language models with and without decent-opt, first with FSDP2 and then with DDP.

    python -m decent_opt.recipes.demo            # prints two tables, and writes runs/demo.png and runs/demo.json
    python -m decent_opt.recipes.demo --quick    # a few steps, as a smoke test

The first part is in `demo_sharded`. The second asks whether two hosts train faster than one. Every row runs the
training loop of `recipes.causal_lm` with the same AdamW and the same tokens per step, and each method uses its default
options, except for the period of `cpd`.
"""

import argparse
import json
import os
import statistics
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from matplotlib.figure import Figure
from rich import box
from rich.console import Console
from rich.table import Table

from decent_opt.errors import ConfigError
from decent_opt.recipes.causal_lm import Settings, train
from decent_opt.recipes.support import demo_sharded
from decent_opt.recipes.support.picture import COLOURS, tidy
from decent_opt.recipes.support.progress import progress_bar
from decent_opt.recipes.support.report import print_whole
from decent_opt.recipes.support.text import load_corpus
from decent_opt.testing import RankPool

_PLAIN = Settings(method="ddp", batch=6, device="cpu", seed=1, eval_sample=2048, eval_tokens=16384)
# benchmarks/demo_baseline.py has tuned these values for plain DDP and the default number of steps.
ADAMW = replace(_PLAIN, optimizer="adamw", lr=6e-3, momentum=0.6)
HOSTS = 2
STEPS = 96
MBIT = 100.0


@dataclass(frozen=True)
class Row:
    """One training run.

    Attributes:
        group: Each row is compared with the first row of its group.
        name: The label in the table and the plot.
        settings: The run's settings, except for those that `run_rows` sets.
        warmup: The fraction of the steps that use an exact all-reduce.
        alone: Whether a single worker trains alone.
    """

    group: str
    name: str
    settings: Settings
    warmup: float = 0.0
    alone: bool = False


ROWS = (
    Row("AdamW", "plain DDP", ADAMW),
    Row("AdamW", "one host alone", replace(ADAMW, batch=HOSTS * ADAMW.batch, shards=1), alone=True),
    Row("AdamW", "allreduce (4-bit)", replace(ADAMW, method="allreduce")),
    Row("AdamW", "sparse", replace(ADAMW, method="sparse")),
    # The slow link is only computed, so the period cannot be fitted to it.
    Row("AdamW", "cpd (CPD-SGDM)", replace(ADAMW, method="cpd", period=8)),
)


@dataclass(frozen=True)
class Outcome:
    """The measurements of a row. Bytes are those of the worker that sent the most."""

    group: str
    name: str
    settings: Settings
    workers: int
    parameters: int
    loss: float
    curve: list[tuple[int, float, int]]  # (step, validation loss on a small sample, bytes sent by worker 0)
    bytes_sent: int
    bytes_after_warmup: int
    rounds: int
    distance: float
    seconds: float
    step_seconds: float = 0.0  # the mean over the second half of the run

    def allreduce_ratio(self, baseline: "Outcome") -> float:
        """Return the baseline's bytes divided by this row's, both after the warm-up, or 0 if it sent none."""
        steps = self.settings.steps
        counterpart = baseline.bytes_sent / steps * (steps - self.settings.warmup_steps)
        return counterpart / self.bytes_after_warmup if self.bytes_after_warmup else 0.0

    def step_seconds_at(self, mbit: float) -> float:
        """Compute the step time at a bandwidth in Mbit/s: the measured time plus the transfer, without overlap."""
        return self.step_seconds + 8 * self.bytes_sent / self.settings.steps / (mbit * 1e6)


def run_rows(rows: Sequence[Row], workers: int, steps: int) -> list[Outcome]:
    """Train all rows, one after the other, in one pool of processes."""
    outcomes = []
    began = time.time()
    with RankPool(timeout=600, preload=["decent_opt.recipes.causal_lm"]) as pool:
        for number, row in enumerate(rows, 1):
            settings = replace(
                row.settings,
                steps=steps,
                warmup_steps=round(row.warmup * steps),
                shards=row.settings.shards or workers,
                eval_every=max(4, steps // 8),
            )
            title = f"[{number}/{len(rows)}] {row.name:<20}"
            size = 1 if row.alone else workers
            answers = pool.run(train_row, size, (settings, title, (number - 1, len(rows)), began))
            for key in ("bytes_sent", "bytes_after_warmup"):
                answers[0][key] = max(answer[key] for answer in answers)
            outcomes.append(Outcome(row.group, row.name, settings, size, **answers[0]))
    return outcomes


def train_row(
    rank: int, settings: Settings, title: str, rows: tuple[int, int] = (0, 1), began: float | None = None
) -> dict[str, Any]:
    """Train one row on this rank. `rows` holds the finished and the total number of rows, for the progress bar."""
    os.environ["DECENT_OPT_REPORT"] = "0"  # The table replaces the library's report.
    done, steps = (count * settings.steps for count in rows)
    layout = "{desc} {percentage:3.0f}%|{bar:30}| {elapsed}<{remaining}"
    bar = progress_bar(
        total=steps, initial=done, desc=title, disable=rank > 0, leave=False, smoothing=0, bar_format=layout
    )
    bar.initial, bar.start_t = 0, began or time.time()  # estimate the remaining time of all rows
    result = train(settings, load_corpus(settings.data, settings.vocabulary), progress=bar)
    return {
        "parameters": result.parameters,
        "loss": result.loss,
        "curve": result.curve,
        "bytes_sent": result.bytes_sent(),
        "bytes_after_warmup": result.bytes_sent(after=settings.warmup_steps),
        "rounds": sum(record.kind != "gradient" for record in result.records),
        "distance": result.distance,
        "seconds": result.seconds,
        # A median would miss the periodic rounds, and the first steps have one-time costs such as compiling kernels.
        "step_seconds": statistics.fmean(result.step_seconds[settings.steps // 2 :]),
    }


def tabulate(outcomes: Sequence[Outcome], mbit: float = MBIT) -> Table:
    """Build the table of losses, bytes and step times."""
    baselines = baselines_of(outcomes)
    alone = next((outcome for outcome in outcomes if outcome.workers == 1), None)
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    table.add_column("method", no_wrap=True)
    headers = ("validation\nloss", "loss\nvs DDP", "MB sent\nper host", "step here\n(measured)")
    for header in (*headers, f"step at {mbit:g} Mbit/s\n(computed)", "speed vs\none host"):
        table.add_column(header, justify="right", no_wrap=True)
    for outcome in outcomes:
        baseline = baselines[outcome.group]
        table.add_row(
            outcome.name,
            f"{outcome.loss:.3f}",
            "" if outcome is baseline else f"{outcome.loss / baseline.loss - 1:+.1%}",
            f"{outcome.bytes_sent / 1e6:.1f}",
            f"{1000 * outcome.step_seconds:.0f} ms",
            f"{1000 * outcome.step_seconds_at(mbit):.0f} ms",
            "" if alone is None else f"{alone.step_seconds / outcome.step_seconds_at(mbit):.2f}x",
        )
    return table


def caption(outcomes: Sequence[Outcome]) -> str:
    """Explain the table's rows and columns."""
    return (
        "allreduce  sends quantized gradients. Replicas stay identical, and any optimizer works.\n"
        "sparse     sends gradients at 2 bits. At a fine-tuning rate, it also sends only a part per step.\n"
        "cpd        takes local steps, and sends 1/8 bit per parameter in each. A real run fits its link.\n"
        "speed      compares steps of equal tokens. Below 1, the second host slows the job down.\n"
        "loss       One host draws other batches than DDP, so its difference shows the noise. A higher loss\n"
        "           needs more steps, which docs/benchmarks.md counts in the times of a larger model.\n"
        f"MB sent    is measured from the buffers of all {outcomes[0].settings.steps} steps; "
        "DDP's is that of an fp32 ring all-reduce."
    )


def draw(outcomes: Sequence[Outcome], path: Path, mbit: float = MBIT) -> None:
    """Plot the validation loss against steps, and against the computed training time at this bandwidth."""
    figure = Figure(figsize=(10, 4.2), layout="constrained")
    by_step, by_time = figure.subplots(1, 2, sharey=True)
    for outcome, color in zip(outcomes, COLOURS, strict=False):
        style = "-" if outcome.settings.method == "ddp" else "--"
        steps, losses, _ = zip(*outcome.curve, strict=True)
        label = f"{outcome.name}: {outcome.bytes_sent / 1e6:.0f} MB sent per host"
        by_step.plot(steps, losses, style, color=color, label=label)
        by_time.plot([step * outcome.step_seconds_at(mbit) for step in steps], losses, style, color=color)
    by_step.set(title="Loss per training step", xlabel="step", ylabel="validation loss (lower is better)")
    by_time.set(title=f"The same runs on a {mbit:g} Mbit/s network", xlabel="training time in seconds (computed)")
    by_step.legend(frameon=False)
    for axes in (by_step, by_time):
        tidy(axes)
    first = outcomes[0]
    figure.suptitle(f"GPT-2 with {first.parameters:,} parameters, on {first.workers} hosts")
    figure.savefig(path, dpi=160)


def baselines_of(outcomes: Sequence[Outcome]) -> dict[str, Outcome]:
    """Map each group to its first row."""
    return {outcome.group: outcome for outcome in reversed(outcomes)}


def summary(outcomes: Sequence[Outcome], mbit: float = MBIT) -> dict[str, Any]:
    """Collect all results for the JSON file."""
    baselines = baselines_of(outcomes)
    rows = [
        {
            **asdict(outcome),
            "against_allreduce_percent": 100 * (outcome.loss / baselines[outcome.group].loss - 1),
            "allreduce_ratio": outcome.allreduce_ratio(baselines[outcome.group]),
            "computed_step_seconds": outcome.step_seconds_at(mbit),
        }
        for outcome in outcomes
    ]
    return {"torch": torch.__version__, "mbit": mbit, "rows": rows}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the demo from a command line; see `--help`."""
    parser = argparse.ArgumentParser(prog="demo", description="Train with and without decent-opt: FSDP2, then DDP.")
    parser.add_argument(
        "--steps", type=int, default=STEPS, help=f"optimizer steps per DDP run; FSDP2 takes 1/4 (default: {STEPS})"
    )
    parser.add_argument("--quick", action="store_true", help="16 steps, as a smoke test")
    parser.add_argument("--out", type=Path, default=Path("runs"), help="output folder (default: runs)")
    parser.add_argument("--mbit", type=float, default=MBIT, help=f"bandwidth in Mbit/s (default: {MBIT:g})")
    options = parser.parse_args(arguments)
    if options.steps < 1 or not options.mbit > 0:
        parser.error(f"--steps and --mbit must be positive, got {options.steps} and {options.mbit:g}")
    began = time.perf_counter()
    console = Console()
    if not console.is_terminal:
        console.width = 100
    try:
        corpus = load_corpus()  # trains and caches the tokenizer once, before the workers need it
    except ConfigError as error:
        raise SystemExit(f"demo: {error}") from error
    steps = 16 if options.quick else options.steps
    sharded_steps = max(2, steps // 4)
    print(
        f"1. An unchanged FSDP2 script trains a small transformer in bf16 on {demo_sharded.HOSTS} local hosts,\n"
        f"   for {sharded_steps} steps of {demo_sharded.MICRO_BATCHES} micro-batches.",
        flush=True,
    )
    sharded = demo_sharded.compare(corpus, sharded_steps)
    print_whole(demo_sharded.tabulate(sharded, options.mbit), console)
    print(demo_sharded.CAPTION)

    print(f"\n2. Are two hosts faster than one? A small GPT-2 trains for {steps} steps with AdamW.", flush=True)
    if options.quick:
        rows = [replace(row, settings=replace(row.settings, eval_tokens=4096)) for row in ROWS]
        outcomes = run_rows(rows, HOSTS, steps)
    else:
        outcomes = run_rows(ROWS, HOSTS, steps)
    options.out.mkdir(parents=True, exist_ok=True)
    draw(outcomes, options.out / "demo.png", options.mbit)
    numbers = summary(outcomes, options.mbit) | {"sharded": [asdict(run) for run in sharded]}
    (options.out / "demo.json").write_text(json.dumps(numbers, indent=1) + "\n", "utf-8")
    print_whole(tabulate(outcomes, options.mbit), console)
    print(caption(outcomes))
    print(f"\nWrote {options.out / 'demo.png'} and demo.json in {time.perf_counter() - began:.0f} s.")
    print("For your own job, `decent-opt plan` estimates the best number of hosts and the best method.")


if __name__ == "__main__":
    main()
