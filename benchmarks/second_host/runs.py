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
from itertools import chain, repeat
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster, wait_for
from benchmarks.machine import MAX_OTHER_LOAD, other_cpu_seconds, provenance, require_comparable_times
from benchmarks.second_host import plan
from benchmarks.second_host.protocol import ALONE, CORES, ROUND_TRIP, Comparison, Run
from benchmarks.time_to_quality import data
from benchmarks.time_to_quality.launch import LIMIT, VARIABLES
from benchmarks.time_to_quality.protocol import Job

_BURST = 3028  # two Ethernet frames. On the slowest link, the default would pass half of the factors at no cost.


def write_inputs(job: Job, folder: Path) -> None:
    """Store the splits and the pretrained model, which the emulated hosts cannot download."""
    splits = data.prepare(job)
    gpt2 = {"activation_function": "gelu_pytorch_tanh", **data.NO_DROPOUT}
    changes = {"num_hidden_layers": job.layers} if job.layers else gpt2
    model = AutoModelForCausalLM.from_pretrained(job.pretrained, use_cache=False, dtype=torch.float32, **changes)
    model.lm_head.weight.data = model.lm_head.weight.data[splits["tokens"]]
    model.config.update(
        {"vocab_size": job.vocabulary} | dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id"))
    )
    model.save_pretrained(folder)
    torch.save(splits, folder / "splits.pt")


def measure(runs: Sequence[Run], inputs: Path, bandwidth: int) -> list[jsonl.Row]:
    """Do one run on several hosts, or several runs on one host each, and return their rows.

    Args:
        bandwidth: In bits per second. With 0, the link has neither a limit nor a delay.
    """
    first = runs[0]
    link = {"rate": bandwidth, "delay": 1e6 * ROUND_TRIP / 2, "burst": _BURST} if bandwidth else {}
    source: jsonl.Row = dict(provenance())
    with Cluster(first.hosts, **link, name=f"do{os.getpid()}s") as cluster, tempfile.TemporaryDirectory() as folder:
        others = other_cpu_seconds()
        began = time.monotonic()
        results = (_side_by_side if first.method == ALONE else _together)(cluster, runs, inputs, Path(folder))
        load = round((other_cpu_seconds() - others) / (time.monotonic() - began), 3)
    source |= {"bandwidth": bandwidth, "other_load": load}
    return [asdict(run) | result | source for run, result in zip(runs, results, strict=True)]


def measure_missing(output: Path, comparison: Comparison, is_wanted: Callable[[Run], bool], inputs: Path) -> None:
    """Append a comparison's wanted runs that `output` lacks. A run that fails or is disturbed stays missing."""
    attempted: list[Run] = []
    while True:
        stored = jsonl.read(output)
        ready = [run for run in plan.missing(stored, comparison) if is_wanted(run) and run not in attempted]
        if not ready:
            return
        first = ready[0]
        runs = (
            [run for run in ready if run.method == ALONE and run.seed == first.seed] if first.workers == 1 else [first]
        )
        attempted += runs
        if first.is_timed:
            require_comparable_times(row["cpu"] for row in jsonl.select(stored, kind=first.kind, **asdict(comparison)))
        print(*runs, sep="\n", flush=True)
        try:
            rows = measure(runs, inputs, plan.bandwidth(stored, first) if first.is_timed else 0)
        except SystemExit as error:
            print(f"Not stored: {error}", file=sys.stderr)
            continue
        for row in rows:
            if first.is_timed and row["other_load"] > MAX_OTHER_LOAD:
                print(f"Not stored: other processes used {row['other_load']} cores during this run", file=sys.stderr)
            else:
                jsonl.append(output, row)


def _start(cluster: Cluster, host: int, run: Run, inputs: Path, output: Path) -> subprocess.Popen[bytes]:
    config = run.comparison.method(run.method).config
    core = sorted(os.sched_getaffinity(0))[host % CORES]
    command = ["taskset", "--cpu-list", str(core), *([*torchrun.LAUNCHER, "--config", config, "--"] if config else [])]
    command += [sys.executable, "-m", run.comparison.script]
    command += [json.dumps(asdict(run)), str(time.monotonic()), str(inputs), str(output)]
    place = {"WORLD_SIZE": "1", "RANK": "0"} if run.method == ALONE else {"GROUP_RANK": str(host)}
    return cluster.start(host, command, **place, **VARIABLES)


def _together(cluster: Cluster, runs: Sequence[Run], inputs: Path, folder: Path) -> list[jsonl.Row]:
    output = folder / "result.json"
    if any(wait_for([_start(cluster, host, runs[0], inputs, output) for host in range(cluster.hosts)], LIMIT)):
        raise SystemExit(f"{runs[0]} failed, or took longer than {LIMIT:g} s")
    return [json.loads(output.read_text("utf-8"))]


def _side_by_side(cluster: Cluster, runs: Sequence[Run], inputs: Path, folder: Path) -> list[jsonl.Row]:
    """Give each free host the next run of one host. In timed runs, the others stay busy until the last has ended."""
    fillers = repeat((None, runs[0])) if runs[0].kind == "time" else ()
    waiting = chain(enumerate(runs), fillers)
    running: dict[int, subprocess.Popen[bytes]] = {}
    deadline = time.monotonic() + LIMIT
    outputs = [Path(tempfile.mkdtemp(dir=folder), "result.json") for _ in runs]
    try:
        while not all(output.exists() for output in outputs):
            free = [host for host in range(cluster.hosts) if host not in running or running[host].poll() == 0]
            for host, (index, run) in zip(free, waiting, strict=False):
                output = Path(tempfile.mkdtemp(dir=folder), "unused.json") if index is None else outputs[index]
                running[host] = _start(cluster, host, run, inputs, output)
            if any(process.poll() for process in running.values()) or time.monotonic() > deadline:
                raise SystemExit(f"one of {runs} failed, or took longer than {LIMIT:g} s")
            time.sleep(0.2)
    finally:
        wait_for(list(running.values()), 0)
    return [json.loads(output.read_text("utf-8")) for output in outputs]
