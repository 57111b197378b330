"""Launch runs on emulated hosts, and store each result as soon as it exists."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import psutil
import torch

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster
from benchmarks.speed import ROOT
from benchmarks.time_to_quality import data, plan
from benchmarks.time_to_quality.launch import fork_module, run_module
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import JOBS

MAX_OTHER_LOAD = 0.1  # cores that other processes may use during a timed run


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
    described = subprocess.run(["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True)
    row = asdict(run) | {"fingerprint": plan.fingerprint(run.job, run.method)}
    row |= {"commit": described.stdout.strip(), "torch": torch.__version__, "cpu": cpu_name()}

    with Cluster(run.hosts, run.mbit * 10**6, name=f"do{os.getpid()}q") as cluster:
        others = _other_cpu_seconds()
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
        return row | {"took": round(took, 1), "other_load": round((_other_cpu_seconds() - others) / took, 3)}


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
            _require_comparable_times(plan.select(rows, job=run.job))
        print(run, flush=True)
        try:
            row = measure(run, folder)
            if run.mbit and row["other_load"] > MAX_OTHER_LOAD:
                raise RunError(f"other processes used {row['other_load']} cores during this timed run")
        except RunError as error:
            print(f"Not stored: {error}", file=sys.stderr)
        else:
            jsonl.append(output, row)


def cpu_name() -> str:
    """Return the model of this machine's CPU."""
    found = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text("utf-8"), re.MULTILINE)
    return found[1] if found else platform.machine()


def _require_comparable_times(rows: list[jsonl.Row]) -> None:
    """Exit unless a job's stored times are from this kind of CPU, and the machine becomes idle within a minute."""
    other_cpus = {row["cpu"] for row in rows if row["mbit"]} - {cpu_name()}
    if other_cpus:
        raise SystemExit(f"A job's times must be from one kind of CPU. Remove its timed rows from {min(other_cpus)}.")
    for _ in range(60):
        before = _other_cpu_seconds()
        time.sleep(1)
        if _other_cpu_seconds() - before <= MAX_OTHER_LOAD:
            return
    raise SystemExit("Timed runs need an idle machine. Repeat the command when the other work has ended.")


def _other_cpu_seconds() -> float:
    """Return the machine's CPU time in user mode, without that of this process and its descendants."""
    machine = psutil.cpu_times()
    this = psutil.Process()
    own = [process.cpu_times() for process in (this, *this.children())]
    return machine.user + machine.nice - sum(times.user + times.children_user for times in own)
