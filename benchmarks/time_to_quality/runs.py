"""Launch runs on emulated hosts, and store each result as soon as it exists."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import torch

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster
from benchmarks.machine import MAX_OTHER_LOAD, other_cpu_seconds, provenance, require_comparable_times
from benchmarks.time_to_quality import data, plan
from benchmarks.time_to_quality.launch import fork_module, run_module
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import JOBS


class RunError(RuntimeError):
    """A run has no result that may be stored."""


def measure(run: Run, folder: Path) -> jsonl.Row:
    """Do a run on new hosts, and return its row. `folder` keeps the tokenized data between runs."""
    data_file = folder / f"{run.job}.pt"
    if not data_file.exists():
        splits = data.prepare(JOBS[run.job])
        data.model_of(JOBS[run.job], splits["tokens"], run.seed)  # The emulated hosts cannot download.
        torch.save(splits, data_file)
    config = run.settings.config
    row = asdict(run) | {"fingerprint": plan.fingerprint(run.job, run.method)} | provenance()

    with Cluster(run.hosts, run.mbit * 10**6, name=f"do{os.getpid()}q") as cluster:
        others = other_cpu_seconds()
        began = time.monotonic()
        arguments = ["benchmarks.time_to_quality.rank", json.dumps(asdict(run)), str(data_file)]
        try:
            if run.kind == "check":
                row |= run_module(cluster, [*torchrun.LAUNCHER, "--config", json.dumps(config), "--"], *arguments)
            else:
                row |= fork_module(cluster, config, *arguments)
        except SystemExit as error:
            raise RunError(str(error)) from None
        took = time.monotonic() - began
        return row | {"took": round(took, 1), "other_load": round((other_cpu_seconds() - others) / took, 3)}


def measure_missing(output: Path, is_wanted: Callable[[Run], bool], folder: Path) -> None:
    """Append the wanted runs that `output` lacks. A run that fails stays missing, and does not stop the others."""
    attempted = set()
    while True:
        rows = jsonl.read(output)
        ready = [run for run in plan.missing(rows) if is_wanted(run) and run.lr is not None and run not in attempted]
        if not ready:
            return
        run = ready[0]
        attempted.add(run)
        if run.mbit:
            require_comparable_times(row["cpu"] for row in plan.select(rows, job=run.job) if row["mbit"])
        print(run, flush=True)
        try:
            row = measure(run, folder)
            if run.mbit and row["other_load"] > MAX_OTHER_LOAD:
                raise RunError(f"other processes used {row['other_load']} cores during this timed run")
        except RunError as error:
            print(f"Not stored: {error}", file=sys.stderr)
        else:
            jsonl.append(output, row)
