"""Measure the time and traffic per step when ranks share a host's network card, and compare with `decent-opt plan`.

    python -m benchmarks.hosts                         12 clusters (2 hosts of 4 ranks, or 4 of 2), minutes for each
    python -m benchmarks.hosts --millions 5 --mbit 1000
    python -m benchmarks.hosts table                   print the stored results and the planner's error

The hosts are emulated as in speed.py, and the model sleeps instead of computing. The script needs root and iproute2.
Each method adds a row to `benchmarks/results/hosts.jsonl`, with these reference measurements:

    alone    Seconds per step without communication.
    host     Seconds per step when DDP averages only within each host.
    inside   The bandwidth of an all-reduce within a host, in bytes per second.
    busy     The fraction of CPU time that other processes used just before the measurement.

Stored rows are skipped, unless `busy` exceeds `QUIET`: the 8 ranks share the cores, so other load distorts their times.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from rich.console import Console
from rich.table import Table
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks import jsonl
from benchmarks.cluster import Cluster, wait_for, why_not
from benchmarks.methods import find
from benchmarks.speed import LINKS, ROOT, cluster_of
from benchmarks.step_time import Sleeper, bytes_sent, largest
from decent_opt.integrations.ddp import Hosts, decentralize, host_groups
from decent_opt.theory.evidence import estimate
from decent_opt.theory.methods import DDP, Method, cpd, methods
from decent_opt.theory.time import CPU_COPIES, Job, Link, Processor, seconds_per_step

RESULTS = jsonl.RESULTS / "hosts.jsonl"
PERIOD = 8
QUIET = 0.2  # the largest fraction of CPU time that other processes may use
METHODS = ("ddp", "parameters", "signs")  # Only with "parameters" is each host one worker.


@dataclass(frozen=True)
class Cell:
    """One benchmark setting: the cluster, its bandwidth, the model size and the compute time per step."""

    hosts: int
    ranks: int
    mbit: int
    millions: float
    compute: float


CELLS = [
    Cell(hosts, 8 // hosts, mbit, millions, compute)
    for millions, compute in ((5.0, 0.25), (5.0, 1.0), (50.0, 1.0))
    for mbit in (1000, 100)
    for hosts in (2, 4)
]


def steps(count: int, model: nn.Module, optimizer: Any, batch: torch.Tensor) -> float:
    """Train for `count` steps and return the mean seconds per step."""
    began = time.perf_counter()
    for _ in range(count):
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return (time.perf_counter() - began) / count


def trained(method: str, model: nn.Module, hosts: Hosts) -> tuple[nn.Module, Any, int]:
    """Return the model and optimizer for a method, and its communication period in steps."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    if method == "ddp":
        return DistributedDataParallel(model), optimizer, 1
    if method == "parameters":
        inside = DistributedDataParallel(model, process_group=hosts.intra_node)
        return (
            inside,
            decentralize(inside, optimizer, hosts=hosts, algorithm="pd", period=PERIOD, topology="ring"),
            PERIOD,
        )
    return model, find("cpd").make(model, optimizer).optimizer, 1


def measure(cell: Cell, wanted: list[str], seconds: float) -> Iterator[jsonl.Row]:
    """Train with each method for about `seconds`, in whole periods, and yield a row for each.

    All ranks must call this function, and they all get the same rows.
    """
    hosts, batch = host_groups(cell.ranks), torch.randn(1, Sleeper(1e6 * cell.millions, 0).width)

    def make() -> nn.Module:
        torch.manual_seed(0)
        return Sleeper(1e6 * cell.millions, cell.compute)

    plain, sgd = make(), torch.optim.SGD
    optimizer = sgd(plain.parameters(), lr=1e-4, momentum=0.9)
    steps(1, plain, optimizer, batch)
    alone = largest(statistics.median(steps(1, plain, optimizer, batch) for _ in range(3)))
    inside = DistributedDataParallel(plain, process_group=hosts.intra_node)
    steps(2, inside, optimizer, batch)  # DDP rebuilds its buckets after the first step
    host = largest(statistics.median(steps(1, inside, optimizer, batch) for _ in range(3)))
    numbers = torch.zeros(2**21)  # 8 MB
    dist.all_reduce(numbers, group=hosts.intra_node)
    began = time.perf_counter()
    dist.all_reduce(numbers, group=hosts.intra_node)
    ring = 2 * (cell.ranks - 1) / cell.ranks * numbers.nbytes
    shared = {"alone": alone, "host": host, "inside": ring / largest(time.perf_counter() - began)}
    del plain, inside, optimizer
    gc.collect()  # DDP has reference cycles, and 8 ranks share the memory

    for method in wanted:
        model, optimizer, period = trained(method, make(), hosts)
        steps(2, model, optimizer, batch) if period == 1 else None
        dist.barrier()
        one = largest(steps(period, model, optimizer, batch)) * period
        count = period * max(2, round(seconds / one))
        dist.barrier()
        sent = bytes_sent()
        step = largest(steps(count, model, optimizer, batch))
        sent = bytes_sent() - sent
        dist.barrier()
        if hasattr(optimizer, "close"):
            optimizer.close()
        del model, optimizer  # free them before the next ones are created
        gc.collect()
        yield {"method": method, "seconds": step, **shared, "bytes": largest(sent / count), "steps": count}


def run(cluster: Cluster, cell: Cell, wanted: list[str], seconds: float, limit: float, output: Path = RESULTS) -> bool:
    """Measure a cell on the cluster. Return False if a rank failed or took longer than `limit` seconds."""
    given = asdict(cell) | {"busy": busy()}
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    command = [
        sys.executable,
        "-m",
        "benchmarks.hosts",
        "rank",
        json.dumps([given, wanted, seconds, str(output)]),
    ]
    size = {"WORLD_SIZE": str(cell.hosts * cell.ranks), "LOCAL_WORLD_SIZE": str(cell.ranks), "PYTHONPATH": path}
    processes = [
        cluster.start(host, command, **size, RANK=str(host * cell.ranks + place), LOCAL_RANK=str(place))
        for host in range(cell.hosts)
        for place in range(cell.ranks)
    ]
    return not any(wait_for(processes, limit))


def work(arguments: str) -> None:
    """Run one rank. Rank 0 appends a row to the results file after each method."""
    given, wanted, seconds, output = json.loads(arguments)
    dist.init_process_group("gloo", timeout=timedelta(minutes=10))
    cell = Cell(**{name: given[name] for name in Cell.__dataclass_fields__})
    for row in measure(cell, wanted, seconds):
        if dist.get_rank() == 0:
            jsonl.append(Path(output), given | row)
            print(json.dumps(given | row), flush=True)
    dist.barrier()
    dist.destroy_process_group()


def busy(seconds: float = 2.0) -> float:
    """Return the fraction of CPU time that other processes use while this one sleeps."""

    def times() -> list[int]:
        return [int(word) for word in Path("/proc/stat").read_text("ascii").splitlines()[0].split()[1:9]]

    before = times()
    time.sleep(seconds)
    spent = [now - then for now, then in zip(times(), before, strict=True)]
    return 1 - (spent[3] + spent[4]) / max(1, sum(spent))  # idle and iowait


def quiet() -> list[jsonl.Row]:
    """Return the stored rows that were measured on an otherwise idle machine."""
    return [row for row in jsonl.read(RESULTS) if row.get("busy", 1.0) <= QUIET]


def as_planned(row: jsonl.Row) -> tuple[Job, Method]:
    """Return the planner's job and method for a measured row."""
    step = row["host"] if row["method"] == "parameters" else row["alone"]
    job = Job(row["hosts"] * row["ranks"], 1e6 * row["millions"], step, row["ranks"], optimizer="sgd")
    if row["method"] == "signs":
        return job, cpd(job, "ranks")
    wanted = (DDP, "ranks") if row["method"] == "ddp" else (f"pd, period {PERIOD}", "hosts")
    return job, next(method for method in methods(job) if (method.name, method.mixes) == wanted)


def planned(row: jsonl.Row) -> float:
    """Return the seconds per step that `decent-opt plan` predicts for a measured row."""
    job, method = as_planned(row)
    link = Link.nominal(1e6 * row["mbit"], 1e-6 * LINKS[row["mbit"]], row["inside"])
    return seconds_per_step(job, link, Processor(CPU_COPIES, crowd=job.workers / CORES), method.exchange)


def steps_to_loss(row: jsonl.Row) -> float:
    """Return the planner's estimate of the steps needed to reach DDP's loss, relative to DDP."""
    job, method = as_planned(row)
    known = estimate(job, method.key, method.period, method.workers(job))
    return known.factor if known else 1.0


CORES = 2  # of the machine that produced the stored results


def table() -> Table:
    """Return a table of the measured and predicted step times for each cell and method."""
    shown = Table(
        "hosts", "ranks", "Mbit/s", "M", "step", "method", "s/step", "planned", "off", "MB sent by a host", "busy"
    )
    for row in jsonl.read(RESULTS):
        expected = planned(row)
        cell = (str(row[name]) for name in ("hosts", "ranks", "mbit", "millions", "compute", "method"))
        off = f"{expected / row['seconds'] - 1:+.0%}"
        shown.add_row(
            *cell,
            f"{row['seconds']:.3g}",
            f"{expected:.3g}",
            off,
            f"{row['bytes'] / 1e6:.3g}",
            f"{row.get('busy', 1.0):.0%}",
        )
    return shown


def main() -> None:
    if sys.argv[1:2] == ["rank"]:
        work(sys.argv[2])
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="?", choices=["run", "table"], default="run")
    parser.add_argument("--millions", nargs="+", type=float, default=[5.0, 50.0])
    parser.add_argument("--mbit", nargs="+", type=int, choices=[100, 1000], default=[100, 1000])
    parser.add_argument("--hosts", nargs="+", type=int, choices=[2, 4], default=[2, 4])
    parser.add_argument("--seconds", type=float, default=10.0, help="seconds to measure each method after its warm-up")
    parser.add_argument("--limit", type=float, default=900.0, help="seconds after which a cell is aborted")
    asked = parser.parse_args()
    if asked.what == "run":
        if (reason := why_not()) is not None:
            raise SystemExit(f"hosts: {reason}")
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the cluster is removed
        for cell in CELLS:
            done = [row["method"] for row in quiet() if asdict(cell).items() <= row.items()]
            wanted = [method for method in METHODS if method not in done]
            if not wanted or cell.millions not in asked.millions or cell.mbit not in asked.mbit:
                continue
            if cell.hosts not in asked.hosts:
                continue
            with cluster_of(cell.hosts, cell.mbit) as cluster:
                if not run(cluster, cell, wanted, asked.seconds, asked.limit):
                    print(cell, f"failed, or took longer than {asked.limit:g} s", flush=True)
    Console(width=150).print(table())


if __name__ == "__main__":
    main()
