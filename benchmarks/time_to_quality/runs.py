"""Launch runs on emulated hosts, and store each result as soon as it exists."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import torch

from benchmarks import jsonl
from benchmarks.cluster import Cluster
from benchmarks.machine import provenance
from benchmarks.time_to_quality import data, plan
from benchmarks.time_to_quality.launch import fork_module
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import JOBS, SPARSE_MBIT


def measure(run: Run, folder: Path) -> jsonl.Row:
    """Do a run on new hosts, and return its row. `folder` keeps the tokenized data between runs."""
    data_file = folder / f"{run.job}.pt"
    if not data_file.exists():
        splits = data.prepare(JOBS[run.job])
        data.model_of(JOBS[run.job], splits["tokens"], run.seed)  # The emulated hosts cannot download.
        torch.save(splits, data_file)
    row = asdict(run) | {"fingerprint": plan.fingerprint(run.job, run.method)} | provenance()
    rate = SPARSE_MBIT * 10**6 if run.method == "sparse" else 0
    with Cluster(run.hosts, rate, name=f"do{os.getpid()}q") as cluster:
        arguments = ["benchmarks.time_to_quality.rank", json.dumps(asdict(run)), str(data_file)]
        return row | fork_module(cluster, run.settings.config, *arguments)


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
        print(run, flush=True)
        try:
            jsonl.append(output, measure(run, folder))
        except SystemExit as error:
            print(f"Not stored: {error}", file=sys.stderr)
