"""Compare the loss of `sparse` on replicas with DDP's, in the jobs of `usual_rate.py`.

    python -m benchmarks.sparse_replicas                                 print the stored results
    python -m benchmarks.sparse_replicas --output runs/replicas.jsonl    measure on this machine

These runs check the limits in `decent_opt/config/shares.py`. Measuring needs a model from Hugging Face.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import fmean
from unittest import mock

import torch

from benchmarks import jsonl
from benchmarks.machine import provenance
from benchmarks.markdown import markdown
from benchmarks.usual_rate import Run, baseline_of, compared, measure
from decent_opt.config.shares import spread_for
from decent_opt.sparse.regularity import Regularity

RESULTS = jsonl.RESULTS / "sparse_replicas.jsonl"


def with_period(period: int, **settings: object) -> Run:
    return replace(Run(method="sparse", options={"tau": 1 / period}), **settings)


GPT = {"model": "distilgpt2", "workers": 2, "steps": 64}
RUNS = [
    *(with_period(period) for period in (8, 16, 32)),
    with_period(8, lr=3e-4),
    with_period(4, lr=6e-4),
    with_period(1, lr=1e-3),
    with_period(2, lr=1e-3),
    with_period(8, lr=1e-3),
    with_period(16, workers=2),
    with_period(8, optimizer="SGD", lr=3e-4),
    with_period(16, optimizer="Muon"),
    with_period(16, seed=1),
    with_period(16, workers=3, texts="Bible Reuters Python"),
    with_period(64, workers=2, steps=512),
    with_period(8, workers=16),
    with_period(16, workers=16),
    with_period(8, workers=2, steps=80, optimizer="Muon", lr=3e-4),
    with_period(8, sequences=32),
    with_period(16, lr=1.5e-4),
    with_period(32, lr=7.5e-5, steps=320),
    *(with_period(8, lr=lr, workers=2, steps=100, sequences=512) for lr in (1e-4, 3e-4)),  # 32K tokens per step
    *(with_period(8, lr=lr, **GPT) for lr in (1.4e-4, 3e-4)),
]
# On the slowest links, the preset limits the factors to rank 1. No option does, so these runs have a file of their own.
RANK_ONE = [with_period(16), with_period(8, lr=3e-4), *RUNS[-2:]]


def table(rows: Sequence[jsonl.Row], runs: Sequence[Run] = RUNS) -> str:
    """Return a table of the manual."""

    def line(run: Run) -> dict[str, str]:
        cells = compared(run, list(rows))
        before = {name: cells[name] for name in ("Job", "Seed", "Optimizer", "Steps x workers x sequences")}
        after = {name: cells[name] for name in ("Loss vs. DDP", "Decrease / DDP's")}
        return before | {"`tau`": f"1/{1 / run.options['tau']:g}"} | after

    return markdown(list(map(line, runs)))


def rank_one_file(output: Path) -> Path:
    """Return the file of the runs with factors of rank 1."""
    return output.with_stem(f"{output.stem}_rank_1")


def rank_one_table(output: Path) -> str:
    """Return the table of those runs."""
    return table([*jsonl.select(jsonl.read(output), method="DDP"), *jsonl.read(rank_one_file(output))], RANK_ONE)


def measure_missing(runs: Iterable[Run], output: Path) -> None:
    """Append the runs that a file lacks."""
    for run in runs:
        if not jsonl.has(output, asdict(run)):
            jsonl.append(output, asdict(run) | measure_with_outliers(run) | provenance())


def measure_with_outliers(run: Run) -> jsonl.Row:
    """Do a run with the preset's spread. Add the shares of its exchanges that were sliced, and that were outliers."""
    outcomes = []

    def count(
        regularity: Regularity, was_applied: bool, plain: Callable[..., None] = Regularity.begin_exchange
    ) -> None:
        outcomes.append((regularity.has_sliced, regularity.has_outlier))
        plain(regularity, was_applied)

    as_in_preset = mock.patch("decent_opt.sparse.fresh_and_late.spread_for", lambda p, *_: spread_for(p, False, True))
    with mock.patch.object(Regularity, "begin_exchange", count), as_in_preset:
        row = measure(run)
    shares = (round(fmean(column), 4) for column in zip(*outcomes, strict=True))
    return row | dict(zip(("sliced", "outliers"), shares, strict=False))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=RESULTS, help="a new file measures all runs again")
    output = parser.parse_args().output
    torch.set_num_threads(1)
    measure_missing((each for ours in RUNS for each in (baseline_of(ours), ours)), output)
    with mock.patch("decent_opt.sparse.method.MAX_RANK", 1):
        measure_missing(RANK_ONE, rank_one_file(output))
    print(table(jsonl.read(output)), rank_one_table(output), sep="\n\n")


if __name__ == "__main__":
    main()
