"""The processor's time for a step without an option: of this tree, of an earlier commit, and without an exchange.

    python -m benchmarks.processor e56415f --optimizer adamw

The job is that of speed.py: 5M parameters, 4 hosts, 100 Mbit/s. On a shared machine its figures change by a third from
one minute to the next. So here the three take turns of a few steps, and each turn is compared with those beside it.
A row goes to `benchmarks/results/processor.jsonl`. Needs what speed.py needs.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks import jsonl
from benchmarks.cluster import wait_for, why_not
from benchmarks.speed import ROOT, cluster_of
from benchmarks.step_time import OPTIMIZERS, Sleeper
from decent_opt.integrations.ddp import decentralize

RESULTS = jsonl.RESULTS / "processor.jsonl"
SIDES = ("alone", "commit", "tree")
COMPUTE, STEPS = 0.25, 8  # seconds of a step, steps of a turn
FIRST_STEPS = 66  # not measured: rounds that wait


def take_turns(folder: Path, side: int, optimizer: str, turns: int) -> None:
    """One rank of a side. The first passes the turn on through a pipe, so that those who wait use no processor."""
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = Sleeper(5e6, 0.0)
    stepped: torch.optim.Optimizer = OPTIMIZERS[optimizer](model.parameters())
    stepped = stepped if SIDES[side] == "alone" else decentralize(model, stepped)
    batch = torch.randn(1, model.width, generator=torch.Generator().manual_seed(rank))

    def step() -> float:
        began = time.perf_counter()
        model(batch).square().mean().backward()
        stepped.step()
        stepped.zero_grad()
        return time.perf_counter() - began

    for _ in range(FIRST_STEPS):
        step()
    model.seconds, found = COMPUTE, torch.zeros(turns, 2, dtype=torch.float64)
    own, following = (os.open(folder / SIDES[i % len(SIDES)], os.O_RDWR) for i in (side, side + 1))
    for turn in range(-1, turns):  # in the first one the others may not be ready
        if rank == 0 and (side, turn) != (0, -1):
            os.read(own, 1)
        dist.barrier()
        busy = time.process_time()
        seconds = [step() for _ in range(STEPS)]
        time.sleep(COMPUTE)  # the last round ends
        found[turn] = torch.tensor([(time.process_time() - busy) / STEPS, statistics.mean(seconds[1:])])
        dist.barrier()
        if rank == 0:
            os.write(following, b".")
    dist.all_reduce(found)
    if rank == 0:
        (folder / f"{SIDES[side]}.json").write_text(json.dumps((found / dist.get_world_size()).tolist()), "utf-8")
        if side == 0:  # to end takes the processor, too
            os.read(own, 1)
    dist.barrier()
    if hasattr(stepped, "close"):
        stepped.close()
    dist.destroy_process_group()


def measure(commit: str, optimizer: str, turns: int) -> torch.Tensor:
    """(sides, turns, 2): seconds of the processor and of the clock for a step, as means of the workers."""
    with tempfile.TemporaryDirectory() as name, cluster_of(4, 100) as cluster:
        folder, started = Path(name), []
        package = ["git", "-C", str(ROOT), "archive", commit, "decent_opt", "integrations", "recipes"]
        subprocess.run(["tar", "-xC", name], input=subprocess.check_output(package), check=True)
        for side in SIDES:
            os.mkfifo(folder / side)
        for side, tree in enumerate((ROOT, folder, ROOT)):
            command = [sys.executable, __file__, "--rank-of", json.dumps([name, side, optimizer, turns]), commit]
            more = {"PYTHONPATH": os.pathsep.join(map(str, (tree, ROOT))), "MASTER_PORT": str(29600 + side)}
            started += [cluster.start(host, command, **more) for host in range(cluster.hosts)]
        if any(wait_for(started, 300 + 20 * turns)):
            raise SystemExit("processor: a worker has failed, or has taken too long")
        return torch.tensor([json.loads((folder / f"{side}.json").read_text("utf-8")) for side in SIDES])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", help="to compare with")
    parser.add_argument("--optimizer", choices=OPTIMIZERS, default="sgd")
    parser.add_argument("--turns", type=int, default=24)
    parser.add_argument("--rank-of", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank_of:
        folder, *rest = json.loads(options.rank_of)
        return take_turns(Path(folder), *rest)
    if options.turns < 2:
        parser.error(f"--turns: allowed are 2 or more, got {options.turns}")
    if (reason := why_not()) is not None:
        raise SystemExit(f"processor: {reason}")
    processor, clock = measure(options.commit, options.optimizer, options.turns).unbind(2)
    more = processor[2] - processor[1]
    row = {"commit": options.commit, "optimizer": options.optimizer, "turns": options.turns}
    row["processor"] = dict(zip(SIDES, processor.mean(1).tolist(), strict=True))
    row |= {"more": float(more.mean()), "standard_error": float(more.std()) / options.turns**0.5}
    row["speed"] = dict(zip(SIDES[1:], (clock[0].mean() / clock[1:].mean(1)).tolist(), strict=True))
    jsonl.append(RESULTS, row)
    return print(json.dumps(row))


if __name__ == "__main__":
    main()
