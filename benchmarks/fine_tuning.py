"""Compare the accuracy of DDP, PD-SGDM and CPD-SGDM when training a transformer for equal steps, with several seeds.

    python benchmarks/fine_tuning.py text                 # MiniLM on Reuters R8
    python benchmarks/fine_tuning.py images               # a small ViT on Fashion-MNIST
    python benchmarks/fine_tuning.py text --show          # only print the stored results

Each run is added to `benchmarks/results/fine_tuning_TASK.json`. Runs that are already in the file are skipped.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import statistics
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from decent_opt.recipes.support.report import Run
from decent_opt.testing import RankPool

WORKERS = 4
RECIPES = {"text": "decent_opt.recipes.text_classification", "images": "decent_opt.recipes.image_classification"}
METHODS: dict[str, dict[str, Any]] = {
    "DDP": {"method": "ddp"},
    "PD, ring, p=8": {"method": "pd"},
    "CPD sign, ring, p=8": {"method": "cpd-paper", "order": "fresh"},
    "one worker alone": {"method": "ddp"},
}


def run_one(rank: int, task: str, changes: dict[str, Any]) -> Run:
    """Train one rank of a run."""
    size = os.environ.get("WORLD_SIZE", "1")
    os.environ |= {"ACCELERATE_USE_CPU": "true", "LOCAL_WORLD_SIZE": size, "OMP_NUM_THREADS": "1"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}  # for Accelerate; the group already exists
    recipe = importlib.import_module(RECIPES[task])
    settings = replace(recipe.Settings(), shards=WORKERS, eval_every=0, device="cpu", **changes)
    run: Run = recipe.train(settings, progress=False)
    return run


def measure(task: str, seeds: int, results: Path) -> None:
    """Train the runs that are not in the results file yet, and print one line for each."""
    done: list[dict[str, Any]] = json.loads(results.read_text()) if results.exists() else []
    for seed in range(seeds):
        for name, changes in METHODS.items():
            if any((row["method"], row["seed"]) == (name, seed) for row in done):
                continue
            workers = 1 if name == "one worker alone" else WORKERS
            with RankPool(timeout=3600) as pool:
                runs = pool.run(run_one, workers, (task, {**changes, "seed": seed}))
            row = {"method": name, "seed": seed, **asdict(runs[0]), "ratio": runs[0].all_reduce_ratio}
            done.append(row)
            results.write_text(json.dumps(done, indent=1) + "\n")
            print(f"{name}, seed {seed}: accuracy {runs[0].accuracy:.4f}, loss {runs[0].loss:.4f}", flush=True)


def show(task: str, results: Path) -> None:
    """Print the means, and the paired differences from DDP in percentage points with their standard errors."""
    rows = json.loads(results.read_text())
    seeds = sorted({row["seed"] for row in rows})
    table = Table(title=f"{task}: {WORKERS} workers, {rows[0]['steps']} steps, {len(seeds)} seeds")
    for column in ("method", "accuracy", "to DDP, points", "loss", "MB sent", "of all-reduce after warm-up"):
        table.add_column(column, justify="left" if column == "method" else "right")
    of = {(row["method"], row["seed"]): row for row in rows}
    for name in METHODS:
        mine = [of[name, seed] for seed in seeds]
        gaps = [100 * (of[name, seed]["accuracy"] - of["DDP", seed]["accuracy"]) for seed in seeds]
        error = statistics.stdev(gaps) / len(gaps) ** 0.5 if len(gaps) > 1 else float("nan")
        ratio = mine[0]["ratio"]
        table.add_row(
            name,
            f"{100 * statistics.mean(row['accuracy'] for row in mine):.2f}%",
            "" if name == "DDP" else f"{statistics.mean(gaps):+.2f} ± {error:.2f}",
            f"{statistics.mean(row['loss'] for row in mine):.4f}",
            f"{mine[0]['bytes_sent'] / 1e6:.1f}",
            f"1/{ratio:.1f}" if ratio else "0",
        )
    Console(width=110).print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=sorted(RECIPES))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--show", action="store_true", help="only print the table")
    options = parser.parse_args()
    results = Path(__file__).parent / "results" / f"fine_tuning_{options.task}.json"
    if not options.show:
        measure(options.task, options.seeds, results)
    show(options.task, results)


if __name__ == "__main__":
    main()
