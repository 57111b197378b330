"""Compare the planner's bytes and step time of `sparse` on replicas with runs of `decent-opt run` on emulated hosts.

    python -m benchmarks.sparse_plan                             print the stored results beside today's estimates
    python -m benchmarks.sparse_plan --output runs/plan.jsonl    measure on this machine; needs root and iproute2

The model has a transformer's matrices, and sleeps where a GPU would compute.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster, raise_on_termination, sent_by_this_host
from benchmarks.machine import other_cpu_seconds, provenance
from benchmarks.markdown import markdown
from benchmarks.step_time import Pause
from decent_opt.planner.hardware import CPU_COPIES, Link, Processor
from decent_opt.planner.job import FORWARD, Job
from decent_opt.planner.methods import Layout, Method
from decent_opt.planner.step_time import Step, step

RESULTS = jsonl.RESULTS / "sparse_plan.jsonl"
WIDTH = 576
LAYERS = 4
PARAMETERS = 12 * WIDTH**2 * LAYERS
COMPUTE = 1.0  # seconds per step
UNTIMED_STEPS = 6
TIMED_STEPS = 8


@dataclass(frozen=True)
class Case:
    """A run of DDP, or of HSDP if a host has several ranks."""

    hosts: int
    mbit: int
    round_trip_ms: int
    period: int
    shards: int = 1


CASES = [Case(2, 50, 0, 32), Case(2, 10, 0, 4), Case(2, 20, 100, 16), Case(3, 20, 0, 16), Case(2, 10, 0, 16, shards=2)]


class Layer(nn.Module):
    """The matrices of attention and of a gated MLP."""

    def __init__(self) -> None:
        super().__init__()
        self.attention = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4)))
        self.gate = nn.Linear(WIDTH, WIDTH * 8 // 3, bias=False)
        self.up = nn.Linear(WIDTH, WIDTH * 8 // 3, bias=False)
        self.down = nn.Linear(WIDTH * 8 // 3, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(FORWARD * COMPUTE / LAYERS)
        x = x + self.attention(x)
        return Pause.apply(x + self.down(self.gate(x) * self.up(x)), (1 - FORWARD) * COMPUTE / LAYERS)


def train(shards: int, output: Path) -> None:
    """Be the user's script, and write the medians of its last steps."""
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(*(Layer() for _ in range(LAYERS)))
    if shards > 1:
        shape = dist.get_world_size() // shards, shards
        mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model, init_sync=False, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    torch.manual_seed(dist.get_rank())
    marks = []
    for _ in range(UNTIMED_STEPS + TIMED_STEPS):
        model(torch.randn(2, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        marks.append((time.perf_counter(), time.process_time(), sent_by_this_host()))
    medians = map(median, torch.tensor(marks[UNTIMED_STEPS - 1 :], dtype=torch.float64).diff(dim=0).T.tolist())
    if dist.get_rank() == 0:
        row = {name: round(value, 3) for name, value in zip(("seconds", "cpu_seconds", "bytes"), medians, strict=True)}
        output.write_text(json.dumps(row), "utf-8")
    dist.barrier()
    dist.destroy_process_group()


def measure(case: Case) -> jsonl.Row:
    """Run a case, and return the first host's seconds and bytes per step."""
    launcher = [*torchrun.LAUNCHER, "--config", json.dumps({"algorithm": "sparse", "tau": 1 / case.period}), "--"]
    cluster = Cluster(case.hosts, case.mbit * 10**6, 500 * case.round_trip_ms, f"do{os.getpid()}p")
    with cluster, tempfile.TemporaryDirectory() as name:
        output = Path(name, "result.json")
        script = [f"--nproc-per-node={case.shards}", "-m", __spec__.name, "train", str(case.shards), str(output)]
        others = other_cpu_seconds()
        began = time.monotonic()
        hosts = [torchrun.start(cluster, host, Path(name), launcher, script) for host in range(case.hosts)]
        if not torchrun.succeed(hosts, 300):
            raise SystemExit(f"{case} failed")
        load = (other_cpu_seconds() - others) / (time.monotonic() - began)
        return json.loads(output.read_text("utf-8")) | {"other_load": round(load, 2)}


def planned(case: Case) -> Step:
    """Return the planner's estimate for a case."""
    job = Job(case.hosts * case.shards, PARAMETERS, COMPUTE, case.shards, width=WIDTH)
    method = Method("sparse", Layout.HOST_SHARDS if case.shards > 1 else Layout.REPLICATED, case.period)
    return step(job, Link.nominal(1e6 * case.mbit, case.round_trip_ms / 2000), Processor(CPU_COPIES), method)


def table(rows: Sequence[jsonl.Row]) -> str:
    """Return the table of the manual."""

    def line(case: Case) -> dict[str, str]:
        row = jsonl.find(rows, asdict(case))
        estimate = planned(case)
        return {
            "Engine": f"HSDP, {case.hosts} x {case.shards}" if case.shards > 1 else f"DDP, {case.hosts} hosts",
            "Link": f"{case.mbit} Mbit/s" + (f", {case.round_trip_ms} ms" if case.round_trip_ms else ""),
            "`tau`": f"1/{case.period}",
            "MB per step": f"{row['bytes'] / 1e6:.2f}",
            "Planned MB": f"{estimate.sent / 1e6:.2f}",
            "Seconds per step": f"{row['seconds']:.2f}",
            "Planned seconds": f"{estimate.seconds:.2f}",
        }

    return markdown(list(map(line, CASES)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=RESULTS, help="a new file measures all runs again")
    output = parser.parse_args().output
    raise_on_termination()
    for case in CASES:
        if not jsonl.has(output, asdict(case)):
            jsonl.append(output, asdict(case) | measure(case) | provenance())
    print(table(jsonl.read(output)))


if __name__ == "__main__":
    if sys.argv[1:2] == ["train"]:
        train(int(sys.argv[2]), Path(sys.argv[3]))
    else:
        main()
