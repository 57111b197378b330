"""Measure how many round trips a long link adds to a step, and compare with `decent-opt plan`.

    python -m benchmarks.latency                       all engines, in 4 minutes
    python -m benchmarks.latency --engines ddp zero3
    python -m benchmarks.latency table                 print the stored results

Two emulated hosts with one rank each train a tiny MLP at 1 Gbit/s, without latency and with a round trip of 40 ms.
Each layer is a bucket, and a step has two micro-batches. The script needs root, iproute2 and an idle machine. It
appends to `benchmarks/results/latency.jsonl`, where the latest row of each setting counts.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

from benchmarks import jsonl
from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt.allreduce.sharded import fast_path
from decent_opt.planner.hardware import CPU_COPIES, Link, Processor
from decent_opt.planner.job import Job
from decent_opt.planner.methods import Layout, Method
from decent_opt.planner.plan import row_of

RESULTS = jsonl.RESULTS / "latency.jsonl"
PLANNED_ENGINES = ("ddp", "megatron", "zero2", "zero3", "fsdp2")
ENGINES = (*PLANNED_ENGINES, "hsdp", "fsdp1")  # The planner has neither FSDP1 nor HSDP with one rank per host.
LAYERS = (4, 32)
WIDTH = 64
MICRO_BATCHES = 2
RATE = 10**9
ROUND_TRIP = 0.04
WARM_UP_STEPS = 3
TIMED_STEPS = 5
LIMIT = 400.0  # seconds per launch

Step = Callable[[Tensor], None]  # trains on a stack of micro-batches


def make_model(layers: int) -> nn.Sequential:
    """Return layers whose gradients neither vanish nor explode."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)))
    for parameter in model.parameters():
        nn.init.orthogonal_(parameter)
    return model


def make_step(engine: str, model: nn.Module) -> Step:
    """Wrap the model as an ordinary script would, and return its training step."""
    if engine.startswith("zero"):
        return _zero_step(model, int(engine[-1]))
    if engine.startswith("megatron"):
        return _megatron_step(model, is_sharded=engine == "megatron")
    no_sync: Any = nullcontext
    device = next(model.parameters()).device
    if engine == "fsdp1":
        units = fsdp.wrap.ModuleWrapPolicy({nn.Linear})
        model = fsdp.FullyShardedDataParallel(model, auto_wrap_policy=units, device_id=device, use_orig_params=True)
    elif engine == "hsdp":
        mesh = init_device_mesh(device.type, (dist.get_world_size(), 1), mesh_dim_names=("replicas", "shards"))
        for module in (*model.children(), model):
            fsdp.fully_shard(module, mesh=mesh)
        no_sync = partial(_no_all_reduce, model)
    elif engine == "fsdp2":
        for module in (*model.children(), model):
            fsdp.fully_shard(module)
    else:
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=4 * WIDTH**2 / 2**20)
        no_sync = model.no_sync
    optimizer = torch.optim.SGD(model.parameters(), 0.01)

    def step(batches: Tensor) -> None:
        _accumulate(model, batches, no_sync)
        optimizer.step()
        optimizer.zero_grad()

    return step


@contextmanager
def _no_all_reduce(model: Any) -> Iterator[None]:
    model.set_requires_all_reduce(False)
    yield
    model.set_requires_all_reduce(True)


def _accumulate(model: nn.Module, batches: Tensor, no_sync: Any) -> None:
    for index, batch in enumerate(batches, 1):
        with no_sync() if index < len(batches) else nullcontext():
            model(batch).square().mean().backward()


def _zero_step(model: nn.Module, stage: int) -> Step:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.
    # No parameter stays gathered between the passes, as in a model of billions.
    sizes = {"reduce_bucket_size": WIDTH**2, "stage3_max_reuse_distance": 0, "stage3_param_persistence_threshold": 0}
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": stage, **sizes},
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.SGD(model.parameters(), 0.01), config=config)

    def step(batches: Tensor) -> None:
        for batch in batches:
            engine.backward(engine(batch).square().mean())
            engine.step()

    return step


def _megatron_step(model: nn.Module, is_sharded: bool) -> Step:
    """Megatron's own optimizer needs a GPU, so SGD updates this rank's part of its buffers."""
    from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
    from megatron.core.process_groups_config import ProcessGroupCollection
    from megatron.core.transformer import TransformerConfig

    alone, _ = dist.new_subgroups(1)
    groups = ProcessGroupCollection(dp=dist.group.WORLD, expt_dp=dist.group.WORLD, tp=alone, pp=alone, ep=alone)
    config = TransformerConfig(num_layers=1, num_attention_heads=1)
    settings = DistributedDataParallelConfig(
        use_distributed_optimizer=is_sharded, overlap_grad_reduce=True, bucket_size=WIDTH**2
    )
    is_cpu = next(model.parameters()).is_cpu
    with mock.patch("torch.cuda.current_device", return_value="cpu") if is_cpu else nullcontext():
        ddp = DistributedDataParallel(config, settings, model, pg_collection=groups)

    def own(buffer: Tensor) -> Tensor:
        return buffer.view(dist.get_world_size(), -1)[dist.get_rank()]

    def step(batches: Tensor) -> None:
        _accumulate(ddp, batches, ddp.no_sync)
        ddp.finish_grad_sync()
        if is_sharded:
            for bucket in ddp.buffers[0].buckets:
                own(bucket.param_data).sub_(own(bucket.grad_data), alpha=0.01)
            ddp.start_param_sync()
        else:
            for parameter in ddp.parameters():
                parameter.data.sub_(parameter.main_grad, alpha=0.01)
        ddp.zero_grad_buffer()

    return step


def train(engines: list[str], output: Path) -> None:
    """Run one rank. Rank 0 writes the fastest step of each setting, which other processes have disturbed least."""
    dist.init_process_group("gloo")
    fast_path.STRICT_STEPS = 1  # to reach the steady state sooner
    generator = torch.Generator().manual_seed(dist.get_rank())
    fastest = []
    for engine, layers in product(engines, LAYERS):
        step = make_step(engine, make_model(layers))
        seconds = []
        for _ in range(WARM_UP_STEPS + TIMED_STEPS):
            began = time.perf_counter()
            step(torch.randn(MICRO_BATCHES, 8, WIDTH, generator=generator))
            seconds.append(time.perf_counter() - began)
        both = torch.tensor(seconds[WARM_UP_STEPS:])
        dist.all_reduce(both)  # A rank that begins a step late finishes it sooner.
        fastest.append(both.min().item() / 2)
    if dist.get_rank() == 0:
        output.write_text(json.dumps(fastest), "utf-8")
    dist.barrier()
    dist.destroy_process_group()


def measure(engines: list[str], round_trip: float) -> list[float]:
    """Return the seconds per step of each engine and number of layers."""
    with Cluster(2, RATE, 1e6 * round_trip / 2, name="latency") as cluster, tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "seconds.json")
        options = json.dumps({"micro_batches": MICRO_BATCHES})
        command = [sys.executable, "-m", "decent_opt.run", "--config", options, "--"]
        command += [sys.executable, "-m", "benchmarks.latency", "rank", str(output), *engines]
        path = os.pathsep.join([str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])])
        shared = {"PYTHONPATH": path, "PYTHONWARNINGS": "ignore", "DS_ACCELERATOR": "cpu"}
        hosts = [cluster.start(host, command, GROUP_RANK=str(host), **shared) for host in range(2)]
        if any(wait_for(hosts, LIMIT)):
            raise SystemExit(f"latency: the run failed, or took longer than {LIMIT:g} s")
        return list(json.loads(output.read_text("utf-8")))


def stored() -> list[jsonl.Row]:
    """Return the latest row of each setting."""
    return list({(row["engine"], row["layers"]): row for row in jsonl.read(RESULTS)}.values())


def measured(row: jsonl.Row) -> float:
    """Return the round trips that the latency has added to a step."""
    return float(row["long"] - row["short"]) / ROUND_TRIP


def planned(row: jsonl.Row) -> float:
    """Return the same by the planner. These steps are all overhead, so it gets no compute to overlap with."""
    engine = None if row["engine"] == "ddp" else row["engine"]
    job = Job(2, row["layers"] * WIDTH**2, step=1e-3, accumulation=MICRO_BATCHES, engine=engine)

    def seconds(latency: float) -> float:
        method = Method("allreduce", Layout.FULLY_SHARDED if engine else Layout.REPLICATED)
        return row_of(job, Link.nominal(RATE, latency), Processor(CPU_COPIES), method).seconds

    return (seconds(ROUND_TRIP / 2) - seconds(0)) / ROUND_TRIP


def main() -> None:
    if sys.argv[1:2] == ["rank"]:
        train(sys.argv[3:], Path(sys.argv[2]))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="?", choices=["run", "table"], default="run")
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=list(ENGINES))
    asked = parser.parse_args()
    if asked.what == "run":
        if (reason := why_not()) is not None:
            raise SystemExit(f"latency: {reason}")
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the cluster is removed
        times = [measure(asked.engines, round_trip) for round_trip in (0, ROUND_TRIP)]
        for (engine, layers), short, long in zip(product(asked.engines, LAYERS), *times, strict=True):
            jsonl.append(
                RESULTS, {"engine": engine, "layers": layers, "short": round(short, 4), "long": round(long, 4)}
            )
    for row in stored():
        estimate = f", planned {planned(row):.1f}" if row["engine"] in PLANNED_ENGINES else ""
        print(
            f"{row['engine']:9}{row['layers']:3} layers   {row['short']:.3f} s, with latency {row['long']:.3f} s: "
            f"{measured(row):.1f} round trips{estimate}"
        )


if __name__ == "__main__":
    main()
