"""Simulate loss against traffic and the number of workers. Each worker is one row of a shared tensor.

    python -m benchmarks.simulator --workers 2 4 8 16 32 64 --steps 400 2000 --seeds 0 1 2
    python -m benchmarks.simulator --steps 4000 --methods slow:period=40 sparse
    python -m benchmarks.simulator --workers 4 16 --methods allreduce:bits=4 allreduce:bits=2
    python -m benchmarks.simulator table

A worker's step takes 2 ms on one core. The task is defined in task.py, and the learning rate schedule is that of
benchmarks/workers.py, which runs the package itself. The methods are in ours.py and allreduce.py, and take
their arguments after a colon. `default` is the default of `decentralize`. Each run adds a row to
`benchmarks/results/simulator.jsonl`, and runs that are already in the file are skipped.
"""

from __future__ import annotations

import argparse
import itertools

import torch
from rich.console import Console

from benchmarks import jsonl
from benchmarks.methods import option
from benchmarks.schedule import rate
from benchmarks.simulator import allreduce, ours
from benchmarks.simulator.local import Workers
from benchmarks.simulator.task import Task
from benchmarks.workers import DDP, Case, table

RESULTS = jsonl.RESULTS / "simulator.jsonl"
RATES = {"adamw": 0.006, "muon": 0.006, "sgd": 0.3}
METHODS = {
    "default": ours.Common,
    "allreduce": allreduce.Quantized,
    "exact": ours.Exact,
    "neighbours": ours.Neighbours,
    "slow": ours.Slow,
    "sparse": ours.Sparse,
}


def make(case: Case, start: torch.Tensor) -> Workers:
    """Create the workers for a case's method, such as `slow:period=40`."""
    name, _, text = case.options.partition(":")
    if name == DDP:
        return Workers(start, 1, case.optimizer)
    options = dict(option(pair) for pair in text.split(",") if pair)
    kind = ours.Drifting if (name, case.optimizer) == ("default", "sgd") else METHODS[name]
    return kind(start, case.workers, case.optimizer, **options)


def train(case: Case) -> dict[str, float]:
    """Train a case, and return the validation loss of the workers' average and the bits per parameter and step."""
    task = Task(case.workers, case.seed)
    workers = make(case, task.start)
    for step in range(case.steps):
        workers.step(task.gradients(workers.X), case.lr * rate(step, case.steps))
    bits = 64 * (1 - 1 / case.workers) if case.options == DDP else workers.bits / case.steps
    return {"loss": round(task.loss(workers.average()), 5), "bits": round(bits, 4)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="?", choices=["run", "table"], default="run")
    parser.add_argument("--methods", nargs="*", default=["default"], help=f"to compare with DDP: {', '.join(METHODS)}")
    parser.add_argument("--workers", type=int, nargs="+", default=[8])
    parser.add_argument("--steps", type=int, nargs="+", default=[400])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--optimizer", choices=list(RATES), default="adamw")
    parser.add_argument("--lr", type=float, nargs="+", help="peak learning rates; default 0.006, with SGD 0.3")
    asked = parser.parse_args()
    for method in asked.methods:
        if method.partition(":")[0] not in METHODS:
            parser.error(f"--methods must be among {', '.join(METHODS)}, got {method!r}")
    torch.set_flush_denormal(True)  # the moments of rare words decay to denormal numbers, which are slow
    grid = asked.seeds, asked.steps, asked.workers, asked.lr or [RATES[asked.optimizer]], [DDP, *asked.methods]
    for seed, steps, workers, lr, method in itertools.product(*grid) if asked.what == "run" else ():
        case = Case(method, workers, steps, seed, asked.optimizer, lr, 1.0)
        if not jsonl.has(RESULTS, case._asdict()):
            jsonl.append(RESULTS, row := case._asdict() | train(case))
            print(row, flush=True)
    Console(width=160).print(table(RESULTS))


if __name__ == "__main__":
    main()
