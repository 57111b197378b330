"""Measure the recipes with PD-SGDM and CPD-SGDM, changing one option at a time.

    python benchmarks/recipe_defaults.py seq2seq lora                          # skips the runs that are already stored
    python benchmarks/recipe_defaults.py seq2seq lora --seeds 3 --defaults     # DDP, pd and cpd, three seeds
    python benchmarks/recipe_defaults.py lora --seeds 3 --show                 # only print the means of stored runs
    python benchmarks/recipe_defaults.py                                       # print the table of all stored runs

Each recipe trains on 4 CPU workers, with its own data and number of steps. Each run adds a line to
`benchmarks/results/recipe_defaults.jsonl`. Differences are paired: a run is compared with the run of the same method
and seed that uses the recipe's defaults.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
from dataclasses import fields, replace
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import nn

from decent_opt.config import DecentConfig
from decent_opt.integrations.ddp import decentralize
from decent_opt.optim import LocalAdamW
from decent_opt.recipes.support.labelled import FASHION
from decent_opt.recipes.support.report import Run
from decent_opt.testing import RankPool

WORKERS = 4
ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results" / "recipe_defaults.jsonl"
CONFIGS = ROOT / "recipes" / "configs"

Change = dict[str, Any]
SIGNS: Change = {
    "algorithm": "cpd-paper",
    "compressor": "sign",
    "order": "fresh",
}  # the baseline to which the changes for CPD-SGDM are applied


class Task(NamedTuple):
    """The changes to try for a recipe in addition to `PD` and `CPD`. With `steps=0`, the recipe sets the steps."""

    pd: list[Change]
    cpd: list[Change]
    steps: int = 0


PD: list[Change] = [{"period": 4}, {"period": 16}, {"topology": "one-peer-exponential"}, {"topology": "complete"}]
CPD: list[Change] = [{"compressor": "int8"}, {"compressor": "topk:share=0.05"}, {"gamma": 0.2}, {"gamma": 0.8}]
OVERLAPPED: Change = {"order": "paper", "gamma": 0.8, "period": 1, "topology": "auto"}
EVERY_STEP: list[Change] = [
    OVERLAPPED,
    {**OVERLAPPED, "gamma": 0.4},
    {**OVERLAPPED, "gamma": 1.0},
    {"period": 1, "order": "paper"},
    {"period": 1},
    {"period": 1, "gamma": 0.8},
]
MOMENTUM, PAPER = {"outer_momentum": 0.5}, {"order": "paper"}
LOCAL_ADAMW: list[Change] = [{"optimizer": "LocalAdamW", "outer_momentum": momentum} for momentum in (0.0, 0.5)]
TASKS = {
    "plain_loop": Task([MOMENTUM, *({"warmup_steps": steps} for steps in (40, 80, 160))], [PAPER]),
    "causal_lm": Task([MOMENTUM, {"warmup_steps": 24}, {"warmup_steps": 48}], [PAPER]),
    "text_classification": Task([MOMENTUM, {"warmup": 0.0}, {"warmup": 0.4}, *LOCAL_ADAMW], [PAPER, *LOCAL_ADAMW]),
    "image_classification": Task([{"outer_momentum": 0.0}, {"warmup": 0.1}, {"warmup": 0.2}], [PAPER], steps=400),
    "lora": Task([MOMENTUM, {"warmup_steps": 0}, {"warmup_steps": 45}], [PAPER]),
    "seq2seq": Task([MOMENTUM, {"warmup_steps": 0}, {"warmup_steps": 40}, {"warmup_steps": 80}], [PAPER]),
}


def cases(task: str) -> list[tuple[str, Change]]:
    """Return the cases of a task, each as a method and its changes to the recipe's defaults."""
    pd = [("pd", change) for change in ({}, *PD, *TASKS[task].pd)]
    return [("ddp", {}), *pd, *(("cpd", change) for change in ({}, *CPD, *EVERY_STEP, *TASKS[task].cpd))]


def as_under_torchrun() -> None:
    """Prepare a pool's rank to run a recipe as if torchrun had started it."""
    from accelerate.state import AcceleratorState, GradientState

    os.environ |= {"ACCELERATE_USE_CPU": "true", "LOCAL_WORLD_SIZE": os.environ["WORLD_SIZE"], "OMP_NUM_THREADS": "1"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}  # for Accelerate; the group already exists
    AcceleratorState._reset_state(True)  # Accelerate caches its state for the whole process
    GradientState._reset_state()


def run_one(rank: int, task: str, method: str, change: Change, seed: int) -> Run:
    """Train one rank of a run."""
    as_under_torchrun()
    recipe = import_module(f"decent_opt.recipes.{task}")
    if task == "plain_loop":
        return plain_loop(recipe, method, change, seed)
    change = change | ({"steps": TASKS[task].steps} if TASKS[task].steps else {})
    return (with_trainer if hasattr(recipe, "Arguments") else with_loop)(recipe, method, change, seed)


def plain_loop(recipe: Any, method: str, change: Change, seed: int) -> Run:
    """Run the recipe plain_loop. It has no flags for the options and the seed, so both are patched in."""
    given = {} if method == "ddp" else {"algorithm": "pd"} | (SIGNS if method == "cpd" else {}) | change
    reported: list[Run] = []
    draw, seeded = recipe.batch, torch.manual_seed
    with (
        mock.patch.object(recipe, "batch", lambda shard, _, *place: draw(shard, seed, *place)),
        mock.patch.object(torch, "manual_seed", side_effect=lambda _: seeded(seed)),
        mock.patch.object(recipe, "decentralize", lambda *args, **own: decentralize(*args, **own | given)),
        mock.patch.object(recipe, "report", lambda runs, folder: reported.extend(runs)),
    ):
        recipe.main(recipe.Settings(method="ddp" if method == "ddp" else "auto"))
    return reported[0] if reported else Run("", "", WORKERS, 0, 0)  # only rank 0 reports


def with_trainer(recipe: Any, method: str, change: Change, seed: int) -> Run:
    """Run a Trainer recipe with the options of its configuration file, overridden by `change`."""
    from decent_opt.recipes.support.trainer_report import parse_flags

    options = DecentConfig.load(CONFIGS / "decent.yaml").model_dump(exclude_unset=True)
    gossip = json.dumps(options | (SIGNS if method == "cpd" else {}) | change)
    flags = ["--all_reduce"] if method == "ddp" else ["--decent_opt", gossip]
    flags += ["--output_dir=runs/defaults", "--eval_strategy=no", "--disable_tqdm=True", f"--seed={seed}"]
    run: Run = recipe.train(*parse_flags("recipe", recipe.Settings, recipe.Arguments, flags))
    return run


def with_loop(recipe: Any, method: str, change: Change, seed: int) -> Run:
    """Run a recipe that has its own training loop. Options without a flag are passed in `DECENT_OPT_CONFIG`."""
    if "optimizer" in change:
        rest = {name: value for name, value in change.items() if name != "optimizer"}
        with mock.patch.object(recipe, "decentralize", local_adamw):
            return with_loop(recipe, method, rest, seed)
    if method == "cpd":
        method = SIGNS["algorithm"]
        change = {"order": SIGNS["order"], **change}
    known = {field.name for field in fields(recipe.Settings)}
    flags = {name: value for name, value in change.items() if name in known}
    others = {name: change[name] for name in change.keys() - known}
    os.environ["DECENT_OPT_CONFIG"] = json.dumps(others)
    settings = replace(recipe.Settings(), method=method, seed=seed, eval_every=0, device="cpu", **flags)
    try:
        if recipe.__name__.endswith("causal_lm"):
            corpus = recipe.load_corpus(settings.data, settings.vocabulary)
            run: Run = recipe.as_run(settings, recipe.train(settings, corpus, None), WORKERS)
        else:
            run = recipe.train(settings, progress=False)
    finally:
        del os.environ["DECENT_OPT_CONFIG"]
    return run


def local_adamw(replica: nn.Module, adamw: torch.optim.AdamW, **gossip: Any) -> torch.optim.Optimizer:
    """Replace a recipe's call of `decentralize`, so that it trains with `LocalAdamW` instead of AdamW."""
    own = {name: adamw.defaults[name] for name in ("lr", "weight_decay")}
    return decentralize(replica, LocalAdamW(replica.parameters(), **own, **gossip))


def measured(task: str) -> list[dict[str, Any]]:
    """Return the stored runs of a task."""
    lines = RESULTS.read_text("utf-8").splitlines() if RESULTS.exists() else []
    return [row for row in map(json.loads, lines) if row["task"] == task]


def measure(task: str, seeds: int, only: list[tuple[str, Change]] | None = None) -> None:
    """Run the cases that have no stored result yet. `only` restricts the run to the given cases."""
    if task in ("image_classification", "plain_loop") and not FASHION.is_dir():  # the recipes would use other images
        raise SystemExit(f"{task} needs Fashion-MNIST to match the stored runs: `apt install dataset-fashion-mnist`")
    done = [(row["method"], row["change"], row["seed"]) for row in measured(task)]
    with RankPool(timeout=1800) as pool:
        for seed in range(seeds):
            for method, change in only or cases(task):
                if (method, change, seed) in done:
                    continue
                run = pool.run(run_one, WORKERS, (task, method, change, seed))[0]
                row = {"task": task, "method": method, "change": change, "seed": seed, "steps": run.steps}
                row |= {"loss": run.loss, "accuracy": run.accuracy, "ratio": run.all_reduce_ratio}
                row |= {"distance": run.distance} if run.distance else {}  # plain_loop and DDP do not measure it
                row |= {"seconds": round(run.seconds, 1)}
                with RESULTS.open("a", encoding="utf-8") as file:
                    file.write(json.dumps(row) + "\n")
                print(row, flush=True)


def means(task: str, seeds: int, only: list[tuple[str, Change]] | None = None) -> list[str]:
    """Return a line for each stored case with its test loss and accuracy, averaged over the first `seeds` seeds."""
    stored = [row for row in measured(task) if row["seed"] < seeds]
    lines = []
    for method, change in only or cases(task):
        rows = [row for row in stored if (row["method"], row["change"]) == (method, change)]
        if not rows:
            continue
        scores = f"loss {statistics.mean(row['loss'] for row in rows):.3f}"
        if rows[0]["accuracy"] is not None:
            scores += f", accuracy {100 * statistics.mean(row['accuracy'] for row in rows):.2f} %"
        lines.append(f"{task}: {scores}, {len(rows)} of {seeds} seeds: {method} {json.dumps(change)}")
    return lines


def table() -> list[str]:
    """Return a Markdown table of test losses, and of paired differences from the defaults with standard errors."""
    names = {"ddp": "all-reduce", "pd": "PD", "cpd": "CPD"}
    cells: dict[str, dict[str, str]] = {}
    for task in TASKS:
        rows = measured(task)
        for method, change in cases(task):
            default = {row["seed"]: row["loss"] for row in rows if (row["method"], row["change"]) == (method, {})}
            losses = {row["seed"]: row["loss"] for row in rows if (row["method"], row["change"]) == (method, change)}
            losses = {seed: loss for seed, loss in losses.items() if seed in default}
            if not losses:
                continue
            gaps = [loss - default[seed] for seed, loss in losses.items()]
            error = f" ± {statistics.stdev(gaps) / len(gaps) ** 0.5:.3f}" if len(gaps) > 1 else ""
            option = ", ".join(label(*item, rows[0]["steps"]) for item in change.items())
            mean = f"{statistics.mean(losses.values()):.3f}"
            cell = f"{statistics.mean(gaps):+.3f}{error}" if change else f"**{mean}**"
            cells.setdefault(f"{names[method]}{option and ': '}{option}", {})[task] = cell
    head = ["test loss", *TASKS]
    methods = list(names.values())
    ordered = sorted(cells.items(), key=lambda item: methods.index(item[0].partition(":")[0]))
    lines = [[name, *(row.get(task, "") for task in TASKS)] for name, row in ordered]
    return [f"| {' | '.join(line)} |" for line in (head, ["---"] * len(head), *lines)]


def label(option: str, value: Any, steps: int) -> str:
    """Return an option's label for the table. A warm-up is shown as a percentage of the steps."""
    if option.startswith("warmup"):
        return f"warm-up {100 * value / (steps if option == 'warmup_steps' else 1):.0f} %"
    return f"{option.replace('_', ' ')} {value}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "tasks", nargs="*", choices=[[], *TASKS], help="recipes to measure; omit them to print the table"
    )
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--show", action="store_true", help="only print the means of the stored runs")
    parser.add_argument("--defaults", action="store_true", help="only DDP, and pd and cpd with the recipes' options")
    options = parser.parse_args()
    for task in options.tasks:
        only: list[tuple[str, Change]] | None = None
        if options.defaults:
            only = [("ddp", {}), ("pd", {}), ("cpd", {})]
        if not options.show:
            measure(task, options.seeds, only)
        print("\n".join(means(task, options.seeds, only)))
    if not options.tasks:
        print("\n".join(table()))


if __name__ == "__main__":
    main()
