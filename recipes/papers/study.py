"""Execute many short runs in parallel. Each result is appended to a file, so that finished runs are never repeated."""

from __future__ import annotations

import csv
import json
import multiprocessing
import os
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.progress import progress_bar
from decent_opt.testing import exit_with_parent

Row = dict[str, Any]
MOST_PROCESSES = 8  # each process holds a copy of the data


@dataclass(frozen=True)
class Run:
    """A module-level measurement function and its arguments, which together identify a run."""

    measure: Callable[..., Row]
    arguments: Row

    @property
    def name(self) -> Row:
        """The run's key in the results file."""
        return {"what": self.measure.__name__, **self.arguments}


def complete(runs: Sequence[Run], path: Path, label: str) -> list[Row]:
    """Execute the runs that the file lacks, and return one dict per run with its name and its results."""
    kept = read(path)
    missing = [run for run in runs if _key(run.name) not in kept]
    path.parent.mkdir(parents=True, exist_ok=True)
    bar = progress_bar(total=len(runs), initial=len(runs) - len(missing), desc=label, unit="run", smoothing=0)
    with bar, path.open("a", encoding="utf-8") as file:
        for run, results in _side_by_side(missing):
            kept[_key(run.name)] = results
            file.write(json.dumps([run.name, results]) + "\n")
            file.flush()
            bar.update()
    return [{**run.name, **kept[_key(run.name)]} for run in runs]


def read(path: Path) -> dict[str, Row]:
    """Read the results of earlier runs, keyed by their names.

    Raises:
        ConfigError: If a line was not written by this command.
    """
    kept: dict[str, Row] = {}
    for number, line in enumerate(path.read_text("utf-8").splitlines() if path.exists() else [], 1):
        try:
            name, results = json.loads(line)
            kept[_key(name)] = {**results}
        except (ValueError, TypeError):
            raise ConfigError(f"Line {number} of {path} is not a result of this command. Delete it.") from None
    return kept


def write_csv(rows: Sequence[Row], path: Path) -> None:
    """Write one CSV line per run, or one per point if the run has a curve."""
    lines = [{**row, **point} for row in rows for point in row.get("curve", [{}])]
    columns = dict.fromkeys(name for line in lines for name in line if name != "curve")
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(columns), extrasaction="ignore")
        writer.writeheader()
        writer.writerows(lines)


def over_seeds(rows: Sequence[Row], value: str) -> tuple[float, float]:
    """Return the mean and the standard error of a result."""
    values = np.array([row[value] for row in rows], dtype=float)
    return float(values.mean()), float(values.std(ddof=1) / len(values) ** 0.5) if len(values) > 1 else 0.0


def _key(name: Row) -> str:
    return json.dumps(name, sort_keys=True)


def _side_by_side(runs: Sequence[Run]) -> Any:
    """Yield (run, results) as they are done, in any order."""
    if not runs:
        return
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(min(cores, MOST_PROCESSES, len(runs)), context, _prepare) as pool:
        futures = {pool.submit(run.measure, **run.arguments): run for run in runs}
        try:
            for future in as_completed(futures):
                yield futures[future], future.result()
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def _prepare() -> None:
    """Initialize a pool process: limit torch to one thread, and exit when the parent exits for any reason."""
    exit_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C stops all processes without a traceback from each
    torch.set_num_threads(1)
