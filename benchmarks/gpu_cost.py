"""Count what a training step of the 1-bit sync and of the quantized all-reduce costs on a GPU. No GPU is needed.

    python -m benchmarks.gpu_cost                                                    # the whole table
    python -m benchmarks.gpu_cost --model 1B --layout ddp --dtype float32 --method onebit --lines

Rank 0 of four workers runs the package's GPU code, with fused AdamW and clipping, on a simulated device
(`gpu_cost_device.py`). Under FSDP2 it holds one of eight shards. Every figure is per step and rank, after the blocking
rounds, and is what the method adds to AdamW and torch's clipping, which the rows "none" show.

    launches   Kernels and copies. A foreach operation counts once, and so does a batch of NCCL's sends and receives.
    syncs      Calls in which the host waits for the GPU.
    CPU ms     Thread CPU time on this machine, without the simulation's. It covers Python and torch's dispatcher. It
               leaves out the CUDA driver, Triton's launcher, gloo and NCCL, checksums and copies of messages in host
               memory, garbage collection, and waiting for the GIL.
    traffic    Bytes of GPU memory that are read or written, per parameter of the rank, without NCCL's. An operation of
               torch reads its inputs and writes its outputs once. Triton's loads and stores are recorded in its
               interpreter, on a small model (`gpu_cost_triton.py`).
    memory     Peak allocated GPU memory, in the steady state and in the first 64 rounds, without fragmentation.
"""

from __future__ import annotations

import os

os.environ["TRITON_INTERPRET"] = "1"  # Triton reads it when it is imported

import argparse
import json
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import product

import torch

from benchmarks.gpu_cost_step import Setup, Shapes, Step, simulated_rank

EARLY_ROUNDS = (1, 2, 4, 5, 8, 16, 17, 32, 64)  # the other ones repeat round 2 or round 5
FIRST_OVERLAPPED = 1025  # a step after the blocking rounds, and after the ramps of the moment corrections
SETTLING_STEPS = 2  # overlapped rounds until each one finds the previous one's work, and all tables are cached
STEADY_STEPS = 3


def llama(layers: int, width: int, inner: int, is_tied: bool) -> Shapes:
    """Return the shapes of a Llama 3 model: the embeddings and the last norm, then each layer."""
    embeddings = [(128256, width)] * (1 if is_tied else 2)
    attention = [(width, width), (width // 4, width), (width // 4, width), (width, width)]
    layer = [*attention, (inner, width), (inner, width), (width, inner), (width,), (width,)]
    return [[*embeddings, (width,)], *[layer] * layers]


MODELS = {"1B": llama(16, 2048, 8192, is_tied=True), "8B": llama(32, 4096, 14336, is_tied=False)}
LAYOUTS = ("ddp", "fsdp2")
DTYPES = ("float32", "bfloat16")
METHODS = ("onebit", "allreduce")


@dataclass(frozen=True)
class Cost:
    """One rank's cost of a step. Pairs are (training thread, message thread)."""

    parameters: int
    launches: tuple[int, int]
    syncs: tuple[int, int]
    cpu_seconds: tuple[float, float]
    bytes_per_parameter: float
    steady_bytes: int
    early_bytes: int
    last_step: Step


def measure(shapes: Shapes, setup: Setup, early_rounds: Iterable[int] = EARLY_ROUNDS, traces: bool = False) -> Cost:
    """Return the cost of a step, including the base optimizer's. Counts are the largest of a few steady steps."""
    # The reducers of the quantized all-reduce take turns, and each turn has tables of its own.
    numbers = {"onebit": early_rounds, "allreduce": range(1, setup.workers + 1), "none": [1]}[setup.method]
    with simulated_rank(shapes, setup) as rank:
        early = [rank.step(number) for number in numbers]
        steady = [rank.step(FIRST_OVERLAPPED + i) for i in range(SETTLING_STEPS + STEADY_STEPS)][SETTLING_STEPS:]
        rank.device.traces = traces
        last_step = rank.step(FIRST_OVERLAPPED + SETTLING_STEPS + STEADY_STEPS) if traces else steady[-1]

    kernels = triton_traffic(replace(setup, layout="ddp")) if setup.method != "none" else Counter[str]()
    launched = {name for step in steady for name in (*step.training.triton_bytes, *step.messages.triton_bytes)}
    if unknown := launched - kernels.keys():
        raise RuntimeError(f"The small model must launch every kernel of the large one, but lacks {sorted(unknown)}.")
    torch_bytes = max(step.training.torch_bytes.total() + step.messages.torch_bytes.total() for step in steady)
    return Cost(
        rank.numel,
        (max(s.training.launches.total() for s in steady), max(s.messages.launches.total() for s in steady)),
        (max(s.training.syncs.total() for s in steady), max(s.messages.syncs.total() for s in steady)),
        (min(s.training_seconds for s in steady), min(s.message_seconds for s in steady)),
        torch_bytes / rank.numel + sum(kernels[name] for name in launched),
        max(step.peak_bytes for step in steady),
        max(step.peak_bytes for step in early),
        last_step,
    )


def added(cost: Cost, baseline: Cost) -> Cost:
    """Return what a method adds to the baseline, which has no message thread."""
    return replace(
        cost,
        launches=(cost.launches[0] - baseline.launches[0], cost.launches[1]),
        syncs=(cost.syncs[0] - baseline.syncs[0], cost.syncs[1]),
        cpu_seconds=(max(0.0, cost.cpu_seconds[0] - baseline.cpu_seconds[0]), cost.cpu_seconds[1]),
        bytes_per_parameter=cost.bytes_per_parameter - baseline.bytes_per_parameter,
        steady_bytes=cost.steady_bytes - baseline.steady_bytes,
        early_bytes=cost.early_bytes - baseline.steady_bytes,
    )


@cache
def triton_traffic(setup: Setup) -> dict[str, float]:
    """Return the bytes per parameter and step that each Triton kernel moves, measured on a small model.

    That model has one bucket of the 1-bit sync, or one full tile of the quantized all-reduce, for each reducer.
    """
    rows = 8 if setup.method == "onebit" else 256
    shapes = [[(rows, 256)] * setup.workers * setup.host_size]
    if setup.method == "onebit":
        setup = replace(setup, options=(*setup.options, ("bucket_mb", rows * 256 * setup.dtype.itemsize / 1e6)))
    with simulated_rank(shapes, setup, small=2**26) as rank:
        rank.randomize()
        for number in (1, 2, *range(FIRST_OVERLAPPED, FIRST_OVERLAPPED + SETTLING_STEPS)):
            rank.step(number)
        rank.device.interprets = True
        step = rank.step(FIRST_OVERLAPPED + SETTLING_STEPS)
    nbytes = Counter(step.training.triton_bytes)
    nbytes.update(step.messages.triton_bytes)
    return {name: total / rank.numel for name, total in nbytes.items()}


# -- output --------------------------------------------------------------------------------------------------------

COLUMNS = (
    "model", "layout", "dtype", "method", "launches", "syncs", "CPU ms", "traffic, B/param", "memory, MB",
    "in rounds 1-64",
)  # fmt: skip


def cells(cost: Cost) -> list[str]:
    """Format a cost. The two threads' figures are written as "training + messages"."""
    return [
        "{} + {}".format(*cost.launches),
        "{} + {}".format(*cost.syncs),
        "{:.0f} + {:.0f}".format(*(max(0.0, 1e3 * seconds) for seconds in cost.cpu_seconds)),
        f"{cost.bytes_per_parameter:.1f}",
        f"{cost.steady_bytes / 1e6:.0f}",
        f"{cost.early_bytes / 1e6:.0f}",
    ]


def print_row(row: Sequence[str], markdown: bool) -> None:
    if markdown:
        print(f"| {' | '.join(row)} |", flush=True)
    else:
        widths = (5, 6, 8, 9, 13, 9, 11, 16, 10, 14)
        print("  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)), flush=True)


def print_lines(cost: Cost, setup: Setup) -> None:
    """Print the launches, synchronizations and traffic of one step by source line, including the base optimizer's."""
    for thread, work in (("training", cost.last_step.training), ("message", cost.last_step.messages)):
        print(f"\n  {thread} thread: launches, torch's bytes per parameter")
        for line, count in work.launches.most_common():
            print(f"  {count:7} {work.torch_bytes[line] / cost.parameters:7.2f}  {line}")
        for line, count in work.syncs.most_common():
            print(f"  {count:7}   syncs  {line}")
    print("\n  Triton's bytes per parameter, in both threads")
    for name, nbytes in triton_traffic(replace(setup, layout="ddp")).items():
        print(f"  {nbytes:15.2f}  {name}")
    print()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, choices in (("model", list(MODELS)), ("layout", LAYOUTS), ("dtype", DTYPES), ("method", METHODS)):
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--options", type=json.loads, default={}, help="""of the method, as '{"bucket_mb": 400}'""")
    parser.add_argument("--every-round", action="store_true", help="run all of the first 64 rounds, not a selection")
    parser.add_argument("--lines", action="store_true", help="list launches, syncs and traffic by source line")
    parser.add_argument("--markdown", action="store_true")
    arguments = parser.parse_args()
    early_rounds = range(1, 65) if arguments.every_round else EARLY_ROUNDS

    print_row(COLUMNS, arguments.markdown)
    if arguments.markdown:
        print("|---" * len(COLUMNS) + "|")
    for model, layout, dtype in product(arguments.model, arguments.layout, arguments.dtype):
        plain = Setup("none", layout, getattr(torch, dtype), arguments.workers)
        baseline = measure(MODELS[model], plain)
        print_row([model, layout, dtype, "none", *cells(baseline)[:-2], "", ""], arguments.markdown)
        for method in arguments.method:
            setup = replace(plain, method=method, options=tuple(arguments.options.items()))
            cost = added(measure(MODELS[model], setup, early_rounds, arguments.lines), baseline)
            print_row([model, layout, dtype, method, *cells(cost)], arguments.markdown)
            if arguments.lines:
                print_lines(cost, setup)


if __name__ == "__main__":
    main()
