"""Compare the DDP hook for m/n blocks with DDP's all-reduce on a small transformer, with 4 ranks on this machine.

    python benchmarks/blocks_transformer.py run [--seeds 1 2 3]   # skips the runs in results/blocks_transformer.jsonl
    python benchmarks/blocks_transformer.py table                 # prints the stored results

The runs use the GPT-2 and text of the recipe `causal_lm`, tau = 1/4, and 600 steps of 2 x 64 tokens per worker. The
batch is small so that a worker's gradient is noisy and averaging it lowers the loss.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from rich.console import Console
from rich.table import Table

from decent_opt.recipes.causal_lm import Settings, train
from decent_opt.recipes.support.text import load_corpus
from decent_opt.testing import run_ranks

RESULTS = Path(__file__).parent / "results" / "blocks_transformer.jsonl"
STEPS, WORKERS = 600, 4
SETTINGS = Settings(method="ddp", steps=STEPS, batch=2, shards=WORKERS, eval_every=0, device="cpu")
BASES = {
    "SGD, lr 0.5": replace(SETTINGS, optimizer="sgd", momentum=0.0, lr=0.5),
    "SGD, momentum 0.9, lr 0.1": replace(SETTINGS, optimizer="sgd", lr=0.1),
    **{f"AdamW, lr {lr:g}": replace(SETTINGS, optimizer="adamw", lr=lr) for lr in (0.001, 0.002, 0.004)},
}


class Row(NamedTuple):
    """One training run."""

    base: str
    method: str
    settings: Settings
    workers: int = WORKERS


def rows(seed: int) -> Iterator[Row]:
    """Yield all runs for one seed."""
    for name, base in BASES.items():
        base = replace(base, seed=seed)
        blocks = replace(base, method="blocks", tau=0.25)
        yield Row(name, "all-reduce", base)
        yield Row(name, "error feedback", blocks)
        yield Row(name, "error feedback, warm-up 20 %", replace(blocks, warmup_steps=STEPS // 5))
        yield Row(name, "unbiased", replace(blocks, estimator="unbiased"))
        yield Row(name, "control variate", replace(blocks, estimator="control_variate"))
        yield Row(name, "one worker alone", base, workers=1)


def measure(rank: int, settings: Settings) -> dict[str, float]:
    """Train on this rank."""
    result = train(settings, load_corpus(), progress=None)
    return {"loss": result.loss, "bytes_sent": result.bytes_sent(), "seconds": round(result.seconds, 1)}


def run(seeds: list[int]) -> None:
    """Train the runs that are not in the results file yet."""
    load_corpus()
    lines = RESULTS.read_text("utf-8").splitlines() if RESULTS.exists() else []
    done = {(line["base"], line["method"], line["seed"]) for line in map(json.loads, lines)}
    missing = [row for seed in seeds for row in rows(seed) if (row.base, row.method, row.settings.seed) not in done]
    for row in missing:
        by_rank = run_ranks(measure, row.workers, args=(row.settings,), timeout=600)
        entry = {"base": row.base, "method": row.method, "seed": row.settings.seed}
        measured = by_rank[0] | {"bytes_sent": max(each["bytes_sent"] for each in by_rank)}
        with RESULTS.open("a", encoding="utf-8") as file:
            file.write(json.dumps({**entry, **measured}) + "\n")


def table() -> None:
    """Print the results, averaged over the seeds."""
    found: dict[str, dict[str, list[dict[str, float]]]] = {}
    for line in map(json.loads, RESULTS.read_text("utf-8").splitlines()):
        found.setdefault(line["base"], {}).setdefault(line["method"], []).append(line)
    out = Table("", "method", "seeds", "validation loss", "over all-reduce", "below one alone", "MB sent per worker")
    for base, methods in found.items():
        if not {"all-reduce", "one worker alone"} <= methods.keys():
            continue
        losses = {method: mean(line["loss"] for line in lines) for method, lines in methods.items()}
        dense, alone = losses["all-reduce"], losses["one worker alone"]
        for method, lines in methods.items():
            loss, sent = losses[method], mean(line["bytes_sent"] for line in lines) / 1e6
            over, below = f"{100 * (loss / dense - 1):+.1f} %", f"{100 * (1 - loss / alone):.1f} %"
            out.add_row(base, method, str(len(lines)), f"{loss:.3f}", over, below, f"{sent:.0f}")
    Console(width=120).print(out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["run", "table"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    arguments = parser.parse_args()
    if arguments.what == "run":
        run(arguments.seeds)
    table()


if __name__ == "__main__":
    main()
