"""Count what the collectives of a model that is sharded across hosts cost one GPU, with the cache in host memory.

    python -m benchmarks.gpu_cost sharded
    python -m benchmarks.gpu_cost sharded --model 8B --layout zero3 --steps fast --operations
    python -m benchmarks.gpu_cost sharded --method sparse --steps fast

Rank 0 runs `collectives/sharded/` on the counting device, for steps of three micro-batches. The frameworks and their
adapters do not run, but the copies of ZeRO-3's adapter are included. The plain collectives are not subtracted. All
weights are assumed to change in every step. Cells are "first / middle / last micro-batch / optimizer step".

    launches      Kernels and copies. A foreach operation within the GPU counts once, and so does a call of NCCL.
    syncs         Calls in which the host waits for the GPU.
    round trips   Exchanges of a few integers with the other hosts, for which the host waits.
    traffic       GPU memory that is read or written. An operation of torch reads its inputs and writes its outputs
                  once. A kernel of Triton or NCCL is assumed to pass once over each of its tensors.
    PCIe          Copies to and from the GPU, without NCCL's.
    GPU           The sum of the streams' peaks of allocated memory, without the framework's buffers and fragmentation.
                  "In passes" leaves out the optimizer step, and "lasting" is what stays allocated after it.
    NCCL          The buffers of the four communicators. They are calculated, not counted.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Collection, Iterable
from itertools import product
from typing import NamedTuple

from benchmarks.gpu_cost.sharded_device import HOST_SIZE
from benchmarks.gpu_cost.sharded_step import LAYOUTS, Costs, ShardedRank, sharded_rank
from benchmarks.gpu_cost.step import Shapes, llama
from decent_opt.collectives.sharded.fast_path import STRICT_STEPS
from decent_opt.theory.memory import nccl_buffers

MODELS = {"8B": llama(32, 4096, 14336, is_tied=False), "70B": llama(80, 8192, 28672, is_tied=False, queries_per_key=8)}
HOSTS = {"8B": 2, "70B": 4}
STEPS = ("first", "early", "fast", "strict")


class StepCounts(NamedTuple):
    """The costs of the first, a middle and the last micro-batch and of the optimizer step, and the GPU memory."""

    parts: list[Costs]
    gpu_bytes: int
    gpu_bytes_in_passes: int
    lasting_gpu_bytes: int


class Counts(NamedTuple):
    """A run's counts.

    Attributes:
        steps: "first" fills the cache, "early" is one of the other steps before the fast path, "fast" is on it, and
            "strict" is as with `strict_cache`.
    """

    steps: dict[str, StepCounts]
    pinned_bytes: int


def count(
    shapes: Shapes,
    layout: str,
    hosts: int,
    difference_bits: float = 1.0,
    steps: Collection[str] = STEPS,
    method: str = "allreduce",
) -> Counts:
    """Count these kinds of step, and the first one."""
    with sharded_rank(shapes, layout, hosts, method) as rank:
        counted = {"first": _step(rank)}
        rank.device.difference_bits = difference_bits
        if "early" in steps or rank.sparse is not None:  # The second step fills the carry.
            counted["early"] = _step(rank)
        rank.sharded.active[0].weights.fast_path.updates = STRICT_STEPS
        if "fast" in steps:
            counted["fast"] = _step(rank)
        if "strict" in steps:
            counted["strict"] = _step(rank, is_strict=True)
        return Counts(counted, rank.device.host_memory.take_peak())


def _step(rank: ShardedRank, is_strict: bool = False) -> StepCounts:
    micro_batches = [rank.micro_batch(hold, is_strict) for hold in (True, True, False)]
    memory = rank.device.memory
    in_passes = memory.peak
    parts = [*micro_batches, rank.optimizer_step()]
    sizes = memory.take_peak(), in_passes, memory.live
    return StepCounts(parts, *(nbytes - rank.framework_bytes for nbytes in sizes))


# -- output --------------------------------------------------------------------------------------------------------

PER_PART = {
    "launches": "launches",
    "syncs": "syncs",
    "round_trips": "round trips",
    "torch_bytes": "torch's traffic, GB",
    "triton_bytes": "Triton's traffic, GB",
    "nccl_bytes": "NCCL's traffic, GB",
    "upload_bytes": "PCIe to GPU, GB",
    "download_bytes": "PCIe to host, GB",
    "network_bytes": "sent to other hosts, GB",
}
MEMORY = ("GPU, GB", "in passes, GB", "lasting, GB", "NCCL, GB", "pinned, GB")
COLUMNS = ("model", "layout", "step", *PER_PART.values(), *MEMORY)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for name, choices in (("model", list(MODELS)), ("layout", list(LAYOUTS)), ("steps", STEPS)):
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--hosts", type=int, help="of 8 GPUs (default: 2 for 8B, 4 for 70B)")
    parser.add_argument("--method", choices=("allreduce", "sparse"), default="allreduce")
    parser.add_argument("--difference-bits", type=float, default=1.0, help="assumed per weight and step (default: 1)")
    parser.add_argument("--operations", action="store_true", help="also list the launches by operation")


def print_table(arguments: argparse.Namespace) -> None:
    """Print a Markdown table."""
    _print_row(COLUMNS)
    _print_row(["---"] * len(COLUMNS))
    for model, layout in product(arguments.model, arguments.layout):
        hosts = arguments.hosts or HOSTS[model]
        counts = count(MODELS[model], layout, hosts, arguments.difference_bits, arguments.steps, arguments.method)
        for name, step in counts.steps.items():
            if name not in arguments.steps:
                continue
            cells = [_cell(step, field) for field in PER_PART]
            on_gpu = (step.gpu_bytes, step.gpu_bytes_in_passes, step.lasting_gpu_bytes)
            memory = (*on_gpu, nccl_buffers(HOST_SIZE), counts.pinned_bytes)
            _print_row([model, layout, name, *cells, *map(_gigabytes, memory)])
            if arguments.operations:
                _print_operations(step)


def _print_operations(step: StepCounts) -> None:
    for name, _ in sum((part.operations for part in step.parts), Counter[str]()).most_common():
        _print_row(["", "", name, " / ".join(str(part.operations[name]) for part in step.parts)])


def _cell(step: StepCounts, field: str) -> str:
    values = [getattr(part, field) for part in step.parts]
    return " / ".join(map(_gigabytes if field.endswith("bytes") else str, values))


def _gigabytes(nbytes: int) -> str:
    return f"{nbytes / 1e9:.2f}"


def _print_row(cells: Iterable[str]) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)
