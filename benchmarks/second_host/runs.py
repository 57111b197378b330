"""Launch runs on emulated hosts, and store each result as soon as it exists."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path

import torch
from transformers import GPT2LMHeadModel

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster, wait_for
from benchmarks.machine import MAX_OTHER_LOAD, other_cpu_seconds, provenance, require_comparable_times
from benchmarks.second_host import plan
from benchmarks.second_host.protocol import JOB, METHODS, ROUND_TRIPS, UNTIMED, Run, valid_rows
from benchmarks.time_to_quality import data
from benchmarks.time_to_quality.launch import LIMIT, VARIABLES, run_module

SCRIPT = "benchmarks.second_host.script"


def write_inputs(folder: Path) -> None:
    """Store the splits and the pretrained model, which the emulated hosts cannot download."""
    splits = data.prepare(JOB)
    model = GPT2LMHeadModel.from_pretrained(
        JOB.pretrained, use_cache=False, activation_function="gelu_pytorch_tanh", **data.NO_DROPOUT
    )
    model.lm_head.weight.data = model.lm_head.weight.data[splits["tokens"]]
    model.config.update({"vocab_size": JOB.vocabulary, "bos_token_id": None, "eos_token_id": None})
    model.save_pretrained(folder)
    torch.save(splits, folder / "splits.pt")


def measure(runs: Sequence[Run], inputs: Path) -> list[jsonl.Row]:
    """Do one run on several hosts, or up to two on one host each, and return their rows."""
    first = runs[0]
    delay = 1e6 * ROUND_TRIPS.get(first.mbit, 0.0) / 2
    source = provenance()
    with Cluster(max(2, first.hosts), first.mbit * 10**6, delay, name=f"do{os.getpid()}s") as cluster:
        others = other_cpu_seconds()
        began = time.monotonic()
        if first.hosts == 1:
            results = _side_by_side(cluster, [first, runs[-1]], inputs)
        else:
            config = METHODS[first.method].config
            prefix = [] if config is None else [*torchrun.LAUNCHER, "--config", json.dumps(config), "--"]
            results = [run_module(cluster, prefix, *_arguments(first, inputs))]
        load = round((other_cpu_seconds() - others) / (time.monotonic() - began), 3)
    return [asdict(run) | result | source | {"other_load": load} for run, result in zip(runs, results, strict=False)]


def measure_missing(output: Path, is_wanted: Callable[[Run], bool], inputs: Path) -> None:
    """Append the wanted runs that `output` lacks. A run that fails or is disturbed stays missing."""
    attempted: set[Run] = set()
    while ready := [run for run in plan.missing(valid_rows(output)) if is_wanted(run) and run not in attempted]:
        first = ready[0]
        partners = [run for run in ready[1:] if run.hosts == first.hosts == 1 and run.kind == first.kind]
        runs = [first, *sorted(partners, key=lambda run: abs(_tokens(run) - _tokens(first)))[:1]]
        attempted.update(runs)
        if first.is_timed:
            require_comparable_times(row["cpu"] for row in jsonl.read(output) if row["kind"] not in UNTIMED)
        print(*runs, sep="\n", flush=True)
        try:
            rows = measure(runs, inputs)
        except SystemExit as error:
            print(f"Not stored: {error}", file=sys.stderr)
            continue
        for row in rows:
            if first.is_timed and row["other_load"] > MAX_OTHER_LOAD:
                print(f"Not stored: other processes used {row['other_load']} cores during this run", file=sys.stderr)
            else:
                jsonl.append(output, row)
        for run in set(runs) & set(plan.missing(valid_rows(output))):
            print(f"The machine was slow or busy, so this run is still missing: {run}", file=sys.stderr)


def _arguments(run: Run, inputs: Path) -> list[str]:
    return [SCRIPT, json.dumps(asdict(run)), str(time.monotonic()), str(inputs)]


def _tokens(run: Run) -> int:
    return run.steps * run.sequences * JOB.context


def _side_by_side(cluster: Cluster, runs: Sequence[Run], inputs: Path) -> list[jsonl.Row]:
    """Do two runs of one host at once. The one that ends first starts again, so that its core stays busy."""
    with tempfile.TemporaryDirectory() as folder:
        results: dict[int, jsonl.Row] = {}
        outputs = [Path(tempfile.mkdtemp(dir=folder), "result.json") for _ in runs]

        def start(host: int) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", *_arguments(runs[host], inputs), str(outputs[host])]
            return cluster.start(host, command, WORLD_SIZE="1", RANK="0", **VARIABLES)

        hosts = [start(host) for host in range(len(runs))]
        deadline = time.monotonic() + LIMIT
        try:
            while len(results) < len(runs):
                time.sleep(0.2)
                if any(process.poll() for process in hosts) or time.monotonic() > deadline:
                    raise SystemExit(f"one of {runs} failed, or took longer than {LIMIT:g} s")
                for host, process in enumerate(hosts):
                    if process.returncode == 0:
                        results.setdefault(host, json.loads(outputs[host].read_text("utf-8")))
                        hosts[host] = start(host)
        finally:
            wait_for(hosts, 0)
        return [results[host] for host in range(len(runs))]
