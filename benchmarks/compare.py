"""Check `decent-opt run --compare` against two separate runs, one without decent-opt and one with it.

    python -m benchmarks.compare                       DDP, FSDP2 and ZeRO-3 at 100 Mbit/s and 1 Gbit/s, in 7 minutes
    python -m benchmarks.compare --engines ddp --mbit 1000

Two emulated hosts with one rank each train an MLP of 4.2M parameters with AdamW, in bf16 if it is sharded. The script
needs root, iproute2 and an idle machine. It appends a row per setting to `benchmarks/results/compare.jsonl`, and skips
those that are stored.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks import jsonl
from benchmarks.cluster import Cluster, wait_for, why_not
from benchmarks.speed import ROOT, cluster_of

ENGINES = ("ddp", "fsdp2", "zero3")
WIDTH = 512
# The steps of each kind of run, of which the last ones are timed. Ours must get past its strict steps.
STEPS = {"plain": 13, "ours": 32, "compare": 35}
TIMED_STEPS = 10
LIMIT = 300.0  # seconds per run


def make_step(engine: str) -> Callable[[Tensor], None]:
    """Build the model as an ordinary script would, and return its training step."""
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.Tanh(), nn.Linear(2 * WIDTH, WIDTH)) for _ in range(4)]
    model: nn.Module = nn.Sequential(*blocks)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.02)
    if engine == "zero3":
        return _zero3_step(model)
    if engine == "fsdp2":
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        for module in (*blocks, model):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 2e-5)

    def step(batch: Tensor) -> None:
        _loss(model(batch), batch).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def _zero3_step(model: nn.Module) -> Callable[[Tensor], None]:
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.
    # No parameter stays gathered between the passes, as in a model of billions.
    zero = {"stage": 3, "reduce_bucket_size": 1_100_000, "stage3_max_reuse_distance": 0}
    config = {"train_micro_batch_size_per_gpu": 8, "bf16": {"enabled": True}, "zero_optimization": zero}
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters(), 2e-5), config=config)

    def step(batch: Tensor) -> None:
        engine.backward(_loss(engine(batch.bfloat16()), batch))
        engine.step()

    return step


def _loss(output: Tensor, batch: Tensor) -> Tensor:
    return (output.float() - batch.roll(1, 1)).square().mean()


def train(engine: str, steps: int, output: Path) -> None:
    """Run one rank. Rank 0 writes the mean time of the last steps, as the script itself sees it."""
    dist.init_process_group("gloo")
    step = make_step(engine)
    generator = torch.Generator().manual_seed(dist.get_rank())
    seconds = []
    for _ in range(steps):
        began = time.perf_counter()
        step(torch.randn(8, WIDTH, generator=generator))
        seconds.append(time.perf_counter() - began)
    if dist.get_rank() == 0:
        output.write_text(json.dumps(statistics.mean(seconds[-TIMED_STEPS:])), "utf-8")
    dist.barrier()
    dist.destroy_process_group()


def run(cluster: Cluster, engine: str, kind: str, folder: Path) -> float:
    """Train on both hosts, and return the script's own step time."""
    flags = ["--compare", "--metrics", str(folder / "metrics.jsonl")] if kind == "compare" else []
    launcher = [] if kind == "plain" else [sys.executable, "-m", "decent_opt.run", *flags, "--"]
    output = folder / f"{kind}.json"
    command = [*launcher, sys.executable, "-m", "benchmarks.compare", "rank", engine, str(STEPS[kind]), str(output)]
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    shared = {"PYTHONWARNINGS": "ignore::FutureWarning"}  # DeepSpeed causes one in every collective.
    shared |= {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    hosts = [cluster.start(host, command, RANK=str(host), GROUP_RANK=str(host), **shared) for host in range(2)]
    if any(wait_for(hosts, LIMIT)):
        raise SystemExit(f"compare: the {kind} run of {engine} failed, or took longer than {LIMIT:g} s")
    return float(output.read_text("utf-8"))


def measure(engine: str, mbit: int) -> jsonl.Row:
    """Return the step times of two separate runs, and those that one run with `--compare` reports."""
    with cluster_of(2, mbit) as cluster, tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        seconds = {kind: run(cluster, engine, kind, folder) for kind in STEPS}
        event = jsonl.find(jsonl.read(folder / "metrics.jsonl"), {"event": "compare"})
    reported = {key: event[key] for key in ("plain_seconds", "compressed_seconds", "speedup")}
    return {"engine": engine, "mbit": mbit, "plain": seconds["plain"], "ours": seconds["ours"], **reported}


def describe(row: jsonl.Row) -> str:
    """Return a row as one line."""
    ratio = row["plain"] / row["ours"]
    return (
        f"{row['engine']:6} {row['mbit']:5} Mbit/s   separate runs: {row['plain']:.3f} s / {row['ours']:.3f} s = "
        f"{ratio:.2f}   --compare: {row['speedup']:.2f} ({row['speedup'] / ratio - 1:+.0%})"
    )


def main() -> None:
    if sys.argv[1:2] == ["rank"]:
        train(sys.argv[2], int(sys.argv[3]), Path(sys.argv[4]))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=ENGINES)
    parser.add_argument("--mbit", nargs="+", type=int, choices=[100, 1000], default=[100, 1000])
    parser.add_argument("--output", type=Path, default=jsonl.RESULTS / "compare.jsonl")
    asked = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the cluster is removed
    for mbit in asked.mbit:
        for engine in asked.engines:
            if not jsonl.has(asked.output, {"engine": engine, "mbit": mbit}):
                if (reason := why_not()) is not None:
                    raise SystemExit(f"compare: {reason}")
                jsonl.append(asked.output, measure(engine, mbit))
    for row in jsonl.read(asked.output):
        print(describe(row))


if __name__ == "__main__":
    main()
