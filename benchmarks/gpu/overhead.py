"""Time what one of two hosts' ranks adds to a step, alone on the GPU, with a peer that answers at once.

No forward or backward pass runs, so nothing overlaps with compute. Each case is measured with and without decent-opt.
"""

from __future__ import annotations

import gc
from contextlib import closing
from typing import NamedTuple

import torch

from benchmarks.gpu.echo import connected_to_itself
from benchmarks.gpu.models import MODELS
from benchmarks.gpu.replicated import PERIOD, ReplicatedRank
from benchmarks.gpu.sharded import ShardedRank
from benchmarks.gpu.timing import DEVICE, device_work, host_and_total_ms
from benchmarks.jsonl import Row
from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS
from decent_opt.collectives.memory import pools
from decent_opt.communication import DistributedTransport


class Case(NamedTuple):
    model: str
    engine: str
    method: str
    host_size: int = 1

    @property
    def name(self) -> str:
        return f"overhead:{self.model}:{self.engine}:{self.method}:{self.host_size}"


def cases(model: str) -> list[Case]:
    """Return a model's cases. 8B needs eight GPUs per host."""
    if model == "8B":
        return [Case(model, engine, "allreduce", 8) for engine in ("fsdp2", "zero3")]
    replicated = [Case(model, "ddp", method) for method in ("allreduce", "sparse", "cpd")]
    return replicated + [Case(model, engine, "allreduce") for engine in ("fsdp2", "zero3")]


def measure(case: Case) -> Row:
    """Return what the method adds to each cost of a step, and the kernels that it adds."""
    with connected_to_itself() as itself:
        plain, plain_work = _costs(case._replace(method="plain"), itself)
        ours, work = _costs(case, itself)
    row: Row = {key: round(ours[key] - plain[key], 2) for key in ours}
    added = [[name[:60], launches, round(ms, 2)] for name, (launches, ms) in work.items() if name not in plain_work]
    return row | {"kernels": added[:12]}


def _costs(case: Case, itself: DistributedTransport) -> tuple[dict[str, float], dict[str, tuple[float, float]]]:
    gc.collect()
    torch.manual_seed(0)
    shapes = MODELS[case.model].shapes()
    if case.engine == "ddp":
        rank = ReplicatedRank(shapes, case.method, itself)
        warmup = steps = PERIOD
    else:
        rank = ShardedRank(shapes, case.engine, case.method, 2, case.host_size, itself)
        warmup = 2 if case.method == "plain" else STRICT_STEPS + 2
        steps = 3
    with closing(rank):
        for _ in range(warmup):
            rank.step()
        if DEVICE.type == "cuda":
            torch.cuda.reset_peak_memory_stats()
        host_ms, total_ms = host_and_total_ms(rank.step, steps)
        work = device_work(rank.step, steps)
        costs = {"host_ms": host_ms, "total_ms": total_ms, "pinned_bytes": sum(pool.nbytes for pool in pools)}
        costs["peak_gpu_bytes"] = torch.cuda.max_memory_allocated() if DEVICE.type == "cuda" else 0
    costs["launches"] = sum(launches for launches, _ in work.values())
    for kind in ("kernel_ms", "upload_ms", "download_ms", "nccl_ms"):
        costs[kind] = sum(ms for name, (_, ms) in work.items() if _kind(name) == kind)
    return costs, work


def _kind(name: str) -> str:
    prefixes = {"Memcpy HtoD": "upload_ms", "Memcpy DtoH": "download_ms", "nccl": "nccl_ms"}
    return next((kind for prefix, kind in prefixes.items() if name.startswith(prefix)), "kernel_ms")
