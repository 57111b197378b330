"""Count what the collectives of a model that is sharded across hosts cost one GPU, with the cache in host memory.

    python -m benchmarks.gpu_cost sharded
    python -m benchmarks.gpu_cost sharded --model 8B --layout zero3 --every-layer

Rank 0 runs `algorithms/sharded/` on the counting device, for steps of three micro-batches. The frameworks and their
adapters do not run, and the plain collectives that these replace are not subtracted. All weights are assumed to change
in every step. Cells are "first / middle / last micro-batch / optimizer step".

    launches      Kernels and copies. A foreach operation counts once, and so does a batch of NCCL's sends and receives.
    syncs         Calls in which the host waits for the GPU.
    round trips   Exchanges of a few integers with the other hosts, for which the host waits.
    PCIe          Copies to and from the GPU, without NCCL's.
    GPU           The sum of the streams' peaks of allocated memory, without the framework's buffers and fragmentation.
    NCCL          The buffers for the peers inside the host. They are calculated, not counted.

By default, the figures are extrapolated from one and two layers. Pinned memory grows in slabs, so one micro-batch runs
with all layers to count it, and to check the extrapolation.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from itertools import product
from typing import NamedTuple

from benchmarks.gpu_cost_sharded_device import HOST_SIZE
from benchmarks.gpu_cost_sharded_step import LAYOUTS, Costs, ShardedRank, sharded_rank
from benchmarks.gpu_cost_step import Shapes, llama
from decent_opt.algorithms.sharded.fast_path import STRICT_STEPS
from decent_opt.communication.groups import NCCL_CHANNELS

MODELS = {"8B": llama(32, 4096, 14336, is_tied=False), "70B": llama(80, 8192, 28672, is_tied=False, queries_per_key=8)}
HOSTS = {"8B": 2, "70B": 4}
NCCL_BYTES = 2 * (HOST_SIZE - 1) * NCCL_CHANNELS * 12 * 2**20  # a communicator for weights, and one for gradients


class StepCounts(NamedTuple):
    """The costs of the first, a middle and the last micro-batch and of the optimizer step, and the peak GPU memory."""

    parts: list[Costs]
    gpu_bytes: int


class Counts(NamedTuple):
    """A run's counts.

    Attributes:
        steps: "first" fills the cache, "early" is one of the other steps before the fast path, "fast" is on it, and
            "strict" is as with `strict_cache`.
    """

    steps: dict[str, StepCounts]
    pinned_bytes: int


def count(shapes: Shapes, layout: str, hosts: int, difference_bits: float = 1.0) -> Counts:
    """Count each kind of step with all layers."""
    with sharded_rank(shapes, layout, hosts) as rank:
        steps = {"first": _step(rank)}
        rank.device.difference_bits = difference_bits
        steps["early"] = _step(rank)
        rank.sharded.active[0].weights.fast_path.updates = STRICT_STEPS
        steps["fast"] = _step(rank)
        steps["strict"] = _step(rank, is_strict=True)
        return Counts(steps, rank.device.host_memory.take_peak())


def extrapolate(shapes: Shapes, layout: str, hosts: int, difference_bits: float = 1.0) -> Counts:
    """Like `count`, but from one and two of the model's equal layers."""
    one, two = (count(shapes[: 1 + layers], layout, hosts, difference_bits).steps for layers in (1, 2))

    def extend(of_one: int, of_two: int) -> int:
        return of_one + (of_two - of_one) * (len(shapes) - 2)

    steps = {}
    for name in one:
        parts = [Costs(*map(extend, a, b)) for a, b in zip(one[name].parts, two[name].parts, strict=True)]
        steps[name] = StepCounts(parts, extend(one[name].gpu_bytes, two[name].gpu_bytes))
    with sharded_rank(shapes, layout, hosts) as rank:
        counted = rank.micro_batch(hold=True)
        rank.optimizer_step()
        pinned_bytes = rank.device.host_memory.take_peak()
    if counted != steps["first"].parts[0]:
        raise RuntimeError(f"The first micro-batch must cost {steps['first'].parts[0]} to be linear, got {counted}.")
    return Counts(steps, pinned_bytes)


def _step(rank: ShardedRank, is_strict: bool = False) -> StepCounts:
    micro_batches = [rank.micro_batch(hold, is_strict) for hold in (True, True, False)]
    return StepCounts([*micro_batches, rank.optimizer_step()], rank.take_peak())


# -- output --------------------------------------------------------------------------------------------------------

COLUMNS = (
    "model", "layout", "step", "launches", "syncs", "round trips", "PCIe to GPU, GB", "PCIe to host, GB",
    "sent to other hosts, GB", "GPU, GB", "NCCL, GB", "pinned, GB",
)  # fmt: skip


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for name, choices in (("model", list(MODELS)), ("layout", list(LAYOUTS))):
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--difference-bits", type=float, default=1.0, help="assumed per weight and step (default: 1)")
    parser.add_argument("--every-layer", action="store_true", help="count all layers instead of extrapolating")


def print_table(arguments: argparse.Namespace) -> None:
    """Print a Markdown table."""
    _print_row(COLUMNS)
    _print_row(["---"] * len(COLUMNS))
    measure = count if arguments.every_layer else extrapolate
    for model, layout in product(arguments.model, arguments.layout):
        counts = measure(MODELS[model], layout, HOSTS[model], arguments.difference_bits)
        for name, step in counts.steps.items():
            cells = [
                " / ".join(map(_gigabytes if field.endswith("bytes") else str, values))
                for field, *values in zip(Costs._fields, *step.parts, strict=True)
            ]
            memory = map(_gigabytes, (step.gpu_bytes, NCCL_BYTES, counts.pinned_bytes))
            _print_row([model, layout, name, *cells, *memory])


def _gigabytes(nbytes: int) -> str:
    return f"{nbytes / 1e9:.2f}"


def _print_row(cells: Iterable[str]) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)
