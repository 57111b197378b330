"""Fine-tune a small pretrained model on one host, and on two with plain FSDP2, `allreduce`, `sparse` and `cpd`.

    python -m decent_opt.recipes.demo    # prints a table, and writes runs/demo.png and runs/demo.json

A host is a process with one thread. All runs start from the same weights, and use the same AdamW and the same batches.
The model is one FSDP2 unit, so plain FSDP2 gathers it only once per step, and sends as much as DDP in bf16.
"""

import argparse
import copy
import json
import math
import statistics
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from matplotlib.figure import Figure
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import get_cosine_schedule_with_warmup

from decent_opt import Decentralized, decentralize
from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.errors import ConfigError
from decent_opt.recipes.support.demo_job import load_job
from decent_opt.recipes.support.picture import tidy
from decent_opt.recipes.support.progress import progress_bar
from decent_opt.recipes.support.report import print_whole
from decent_opt.testing import RankPool

HOSTS = 2
STEPS = 96
BATCH = 32  # sequences per step, on all hosts together
HELD_OUT = 192  # sequences
EVALUATIONS = 6
RATE = 5e-5
MBIT = 100.0


@dataclass(frozen=True)
class Row:
    """One training run.

    Attributes:
        is_sharded: Whether FSDP2 shards the model across the hosts. Otherwise, each host has a replica.
        options: The options of `decentralize`, or None to train without decent-opt.
    """

    name: str
    color: str
    hosts: int = HOSTS
    is_sharded: bool = True
    options: dict[str, Any] | None = None


ONE_HOST = Row("one host", "#999999", hosts=1, is_sharded=False)
PLAIN = Row("plain FSDP2", "#000000")
# The slow link is only computed, so `sparse` and `cpd` cannot fit their traffic to it.
ROWS = (
    ONE_HOST,
    PLAIN,
    Row("allreduce", "#0072B2", options={"algorithm": "allreduce"}),
    Row("sparse", "#009E73", options={"algorithm": "sparse", "tau": 0.5, "weight_share": 0.1}),
    Row("cpd", "#D55E00", is_sharded=False, options={"algorithm": "cpd", "period": 8}),
)
CAPTION = """\
allreduce  The default. Sends 4-bit gradients, and only the weights' changes.
sparse     If the link is too slow for allreduce. Sends a part of each
           gradient (here 1/2) at 2 bits, and moves fewer weights.
cpd        Local steps, for the slowest links or to survive lost peers. Each
           host trains a replica, and sends 1-bit updates of a part (here 1/8).

MB sent    is counted by decent-opt, without the averages that evaluate cpd.
           Plain FSDP2's is computed, for ring collectives in bf16.
step here  has no slow network. It needs two idle cores to be meaningful.
computed   is that step plus bytes / bandwidth, without latency or overlap.
speed      compares steps of equal tokens. A higher loss needs more steps."""


@dataclass(frozen=True)
class Outcome:
    """The measurements of a run.

    Attributes:
        losses: The held-out loss by step, from 0 to the last one.
        step_bytes: What a host sends per step, as the mean over the run.
        step_seconds: The time of a step on this machine, as the mean over the second half of the run.
    """

    losses: dict[int, float]
    step_bytes: float
    step_seconds: float

    @property
    def loss(self) -> float:
        """The final loss."""
        return self.losses[max(self.losses)]

    def step_seconds_at(self, mbit: float) -> float:
        """Compute the step time at a bandwidth in Mbit/s: the measured time plus the transfer, without overlap."""
        return self.step_seconds + 8 * self.step_bytes / (mbit * 1e6)


def compare(model: nn.Module, sequences: Tensor, steps: int) -> dict[str, Outcome]:
    """Train all rows, one after the other, and return their outcomes by name."""
    held_out, training = sequences[:HELD_OUT], sequences[HELD_OUT:]
    batches = training[torch.arange(steps * BATCH) % len(training)].unflatten(0, (steps, BATCH))
    outcomes = {}
    with RankPool(timeout=600, preload=["decent_opt.recipes.support.demo_job", "torch.distributed.fsdp"]) as pool:
        for row in ROWS:
            by_host = pool.run(train, row.hosts, (row, model, batches, held_out))
            outcomes[row.name] = max(by_host, key=lambda outcome: outcome.step_bytes)
    return outcomes


def train(rank: int, row: Row, pretrained: nn.Module, batches: Tensor, held_out: Tensor) -> Outcome:
    """Train on this host's part of `batches` (steps, sequences, context)."""
    torch.set_flush_denormal(True)  # Adam's moments of rare tokens decay to denormal numbers, which are slow.
    steps = len(batches)
    model = copy.deepcopy(pretrained).train()  # The processes share the memory of their arguments.
    if row.is_sharded:
        mesh = init_device_mesh("cpu", (row.hosts,))
        fully_shard(model, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16))
    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, fused=True)
    if row.options is not None:
        optimizer = decentralize(model, optimizer, host_size=1, report=False, **row.options)
    schedule = get_cosine_schedule_with_warmup(optimizer, steps // 6, steps)

    @torch.no_grad()
    def evaluate() -> float:
        with optimizer.averaged() if isinstance(optimizer, Decentralized) else nullcontext():
            loss = model(held_out[rank :: row.hosts])
        dist.all_reduce(loss)
        return float(loss) / row.hosts

    losses = {0: evaluate()}
    seconds = []
    title = f"[{ROWS.index(row) + 1}/{len(ROWS)}] {row.name}"
    for step, batch in enumerate(progress_bar(batches, desc=title, unit="step", disable=rank > 0, leave=False), 1):
        began = time.perf_counter()
        model(batch[rank :: row.hosts]).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        seconds.append(time.perf_counter() - began)
        if step % math.ceil(steps / EVALUATIONS) == 0 or step == steps:
            losses[step] = evaluate()

    if isinstance(optimizer, Decentralized):
        step_bytes = optimizer.monitor.bytes_sent / steps
        optimizer.close()
    else:  # A ring's all-gather and reduce-scatter together send as much as its all-reduce.
        step_bytes = ring_all_reduce_bytes(2 * sum(p.numel() for p in model.parameters()), row.hosts)
    # A median would miss periodic work, and the first steps have one-time costs such as compiling kernels.
    return Outcome(losses, step_bytes, statistics.fmean(seconds[steps // 2 :]))


def tabulate(outcomes: dict[str, Outcome], mbit: float) -> Table:
    """Build the table of losses, bytes and step times."""
    plain, alone = outcomes[PLAIN.name], outcomes[ONE_HOST.name]
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    table.add_column("run", no_wrap=True)
    measured = ("final loss\n(measured)", "loss vs\nplain", "MB sent\nper host\nand step", "step here\n(measured)")
    for header in (*measured, f"step at\n{mbit:g} Mbit/s\n(computed)", "speed vs\none host\n(computed)"):
        table.add_column(header, justify="right", no_wrap=True)
    for name, outcome in outcomes.items():
        table.add_row(
            name,
            f"{outcome.loss:.3f}",
            "" if outcome is plain else f"{outcome.loss / plain.loss - 1:+.1%}",
            f"{outcome.step_bytes / 1e6:.2f}",
            f"{1000 * outcome.step_seconds:.0f} ms",
            f"{1000 * outcome.step_seconds_at(mbit):.0f} ms",
            f"{alone.step_seconds / outcome.step_seconds_at(mbit):.2f}x",
        )
    return table


def draw(outcomes: dict[str, Outcome], mbit: float, path: Path) -> None:
    """Plot the held-out loss against steps, and against the computed training time at this bandwidth."""
    figure = Figure(figsize=(10, 4.2), layout="constrained")
    by_step, by_time = figure.subplots(1, 2, sharey=True)
    for row in ROWS:
        outcome = outcomes[row.name]
        steps, losses = zip(*outcome.losses.items(), strict=True)
        look = {"color": row.color, "linestyle": "-" if row.options is None else "--", "label": row.name}
        by_step.plot(steps, losses, **look)
        seconds = [step * outcome.step_seconds_at(mbit) for step in steps]
        by_time.plot(seconds, losses, marker="o", markevery=[-1], **look)
    by_step.set(title="Loss per step (measured)", xlabel="step", ylabel="held-out loss (lower is better)")
    by_time.set(title=f"The same runs at {mbit:g} Mbit/s (computed)", xlabel="training time in seconds")
    by_time.legend(frameon=False)
    for axes in (by_step, by_time):
        tidy(axes)
    figure.suptitle("Fine-tuning BERT-Tiny on one host, and in four ways on two")
    figure.savefig(path, dpi=160)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the demo from a command line; see `--help`."""
    parser = argparse.ArgumentParser(prog="demo", description="Fine-tune a small model with and without decent-opt.")
    parser.add_argument("--steps", type=int, default=STEPS, help=f"optimizer steps per run (default: {STEPS})")
    parser.add_argument("--out", type=Path, default=Path("runs"), help="output folder (default: runs)")
    parser.add_argument("--mbit", type=float, default=MBIT, help=f"bandwidth in Mbit/s (default: {MBIT:g})")
    options = parser.parse_args(arguments)
    if options.steps < 1 or not options.mbit > 0:
        parser.error(f"--steps and --mbit must be positive, got {options.steps} and {options.mbit:g}")
    began = time.perf_counter()
    print(
        f"Are two hosts faster than one at {options.mbit:g} Mbit/s? Here, a host is a local process.\n"
        f"All runs fine-tune BERT-Tiny on the same {options.steps} batches, with AdamW at {RATE:g}.",
        flush=True,
    )
    try:
        model, sequences = load_job()
    except ConfigError as error:
        raise SystemExit(f"demo: {error}") from error
    outcomes = compare(model, sequences, options.steps)

    print_whole(tabulate(outcomes, options.mbit), Console())
    print(CAPTION)
    options.out.mkdir(parents=True, exist_ok=True)
    draw(outcomes, options.mbit, options.out / "demo.png")
    numbers = {name: asdict(outcome) for name, outcome in outcomes.items()}
    (options.out / "demo.json").write_text(json.dumps(numbers, indent=1) + "\n", "utf-8")
    print(f"\nWrote {options.out / 'demo.png'} and demo.json in {time.perf_counter() - began:.0f} s.")
    print("For your own job, `decent-opt plan` estimates the best method and host count.")


if __name__ == "__main__":
    main()
