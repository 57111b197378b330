"""Count what a training step of the quantized all-reduce or of `cpd` costs on a GPU. No GPU is needed.

    python -m benchmarks.gpu_cost                                                    # the whole table
    python -m benchmarks.gpu_cost --model 1B --layout ddp --dtype float32 --method cpd --lines
    python -m benchmarks.gpu_cost --write                                            # refresh the stored figures
    python -m benchmarks.gpu_cost sharded                                            # FSDP2 and ZeRO-3 across hosts

Rank 0 of four workers runs the package's GPU code, with fused AdamW and clipping, on a simulated device
(`counting.py`). Under FSDP2 it holds one of eight shards. Every figure is per step and rank, and is what the
method adds to AdamW and torch's clipping, which the rows "none" show.

    launches   Kernels and copies. A foreach operation counts once, and so does a batch of NCCL's sends and receives.
    syncs      Calls in which the host waits for work that the GPU was given in the same step.
    CPU ms     Thread CPU time on this machine, in the fastest of a few steps, with the same calls on tiny tensors
               (`timing.py`), which can launch up to a quarter fewer Triton kernels.
               It leaves out the CUDA driver, Triton's launcher, gloo and NCCL, checksums and
               copies of messages in host memory, garbage collection, and waiting for the GIL. About a tenth of it is
               the simulation's own, mostly the patched `Tensor.device`.
    traffic    Bytes of GPU memory that are read or written, per parameter of the rank, without NCCL's. An operation of
               torch reads its inputs and writes its outputs once. Triton's loads and stores are recorded in its
               interpreter, on a small model (`triton_traffic.py`).
    memory     Peak allocated GPU memory, without fragmentation.
"""

from __future__ import annotations

import argparse
import json
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import product
from pathlib import Path

import torch

from benchmarks.gpu_cost.counting import CountingDevice
from benchmarks.gpu_cost.step import Rank, Setup, Shapes, Step, held_shapes, llama, simulated_rank
from benchmarks.gpu_cost.timing import TimingDevice
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets

DATA = Path(__file__).resolve().parents[1] / "results" / "gpu_costs.json"

WORKERS = 4  # of the stored figures
FIRST_STEADY = 1027  # a step long after the start
COUNTED_STEPS = 2
TIMED_STEPS = 8

MODELS = {"1B": llama(16, 2048, 8192, is_tied=True), "8B": llama(32, 4096, 14336, is_tied=False)}
LAYOUTS = ("ddp", "fsdp2")
DTYPES = ("float32", "bfloat16")
METHODS = ("allreduce", "cpd")


@dataclass(frozen=True)
class Counts:
    """One rank's counts in a step, each the largest of a few steps. Pairs are (training thread, message thread)."""

    parameters: int
    launches: tuple[int, int]
    syncs: tuple[int, int]
    bytes_per_parameter: float
    peak_bytes: int
    last_step: Step

    def added_to(self, baseline: Counts) -> Counts:
        """Return what this adds to a baseline without a message thread."""
        return replace(
            self,
            launches=(self.launches[0] - baseline.launches[0], self.launches[1]),
            syncs=(self.syncs[0] - baseline.syncs[0], self.syncs[1]),
            bytes_per_parameter=self.bytes_per_parameter - baseline.bytes_per_parameter,
            peak_bytes=self.peak_bytes - baseline.peak_bytes,
        )


def count(shapes: Shapes, setup: Setup, traces: bool = False) -> Counts:
    """Count a step, including the base optimizer. With `traces`, `last_step` has the source lines."""
    device = CountingDevice()
    with simulated_rank(shapes, setup, device) as rank:
        _run_until_steady(rank, setup)
        steady = [rank.step(FIRST_STEADY + i) for i in range(1 if setup.method == "none" else COUNTED_STEPS)]
        device.traces = traces
        last_step = rank.step(FIRST_STEADY + len(steady)) if traces else steady[-1]

    launched = _triton_launches(last_step).keys()
    kernels = triton_traffic(replace(setup, layout="ddp")) if launched else {}
    if unknown := launched - kernels.keys():
        raise RuntimeError(f"The small model must launch every kernel of the large one, but lacks {sorted(unknown)}.")
    torch_bytes = max(step.training.torch_bytes.total() + step.messages.torch_bytes.total() for step in steady)
    return Counts(
        rank.numel,
        (max(s.training.launches.total() for s in steady), max(s.messages.launches.total() for s in steady)),
        (max(s.training.syncs.total() for s in steady), max(s.messages.syncs.total() for s in steady)),
        torch_bytes / rank.numel + sum(kernels[name] for name in launched),
        max(step.peak_bytes for step in steady),
        last_step,
    )


@cache
def triton_traffic(setup: Setup) -> dict[str, float]:
    """Return the bytes per parameter and step that each Triton kernel moves, measured on a small model.

    That model has one bucket of `cpd`, or one full tile of the quantized all-reduce, for each rank.
    """
    rows = 256
    shapes = [[(rows, 256)] * setup.workers * setup.host_size]
    device = CountingDevice(small=2**26)
    with simulated_rank(shapes, _with_buckets_of(rows * 256, setup), device) as rank:
        rank.randomize()
        _run_until_steady(rank, setup)
        device.interprets = True
        step = rank.step(FIRST_STEADY)
    nbytes = step.training.triton_bytes + step.messages.triton_bytes
    return {name: nbytes[name] / rank.numel for name in _triton_launches(step)}


def cpu_seconds(shapes: Shapes, setup: Setup, counts: Counts) -> tuple[float, float]:
    """Return the CPU time of the training thread and of the message thread in a step, including the base optimizer.

    The model is shrunk, but has the same number of tensors and of buckets as in `counts`.
    """
    setup = replace(setup, shrunk=True)
    numel = sum(math.prod(shape) for shape in held_shapes(shapes, setup))
    if setup.method == "cpd":
        bucket_numel = bytes_of_buckets(DecentConfig(algorithm="cpd", **dict(setup.options))) / setup.dtype.itemsize
        setup = _with_buckets_of(bucket_numel * numel / counts.parameters, setup)
    with simulated_rank(shapes, setup, TimingDevice()) as rank:
        _run_until_steady(rank, setup)
        steps = [rank.step(FIRST_STEADY + i) for i in range(TIMED_STEPS)]
    timed = _triton_launches(steps[-1]).total()
    counted = _triton_launches(counts.last_step).total()
    if abs(timed - counted) > 0.25 * counted:  # Tiny buckets are cut a little differently.
        raise RuntimeError(f"The shrunk model must launch about {counted} Triton kernels, got {timed}.")
    return min(step.training_seconds for step in steps), min(step.message_seconds for step in steps)


def _run_until_steady(rank: Rank, setup: Setup) -> None:
    """Run the first steps, and the last ones before `FIRST_STEADY`."""
    numbers = {
        "allreduce": range(1, setup.workers + 1),  # The reducers take turns, and each turn has tables of its own.
        "cpd": [*range(1, 10), FIRST_STEADY - 2, FIRST_STEADY - 1],  # An overlapped round completes the one before it.
        "none": [1],
    }
    for number in numbers[setup.method]:
        rank.step(number)


def _with_buckets_of(numel: float, setup: Setup) -> Setup:
    if setup.method != "cpd":
        return setup
    return replace(setup, options=(*setup.options, ("bucket_mb", numel * setup.dtype.itemsize / 1e6)))


def _triton_launches(step: Step) -> Counter[str]:
    return step.training.triton_launches + step.messages.triton_launches


# -- output --------------------------------------------------------------------------------------------------------

KEYS = ("model", "layout", "dtype")
COLUMNS = (*KEYS, "method", "launches", "syncs", "CPU ms", "traffic, B/param", "memory, MB")


def cells(counts: Counts, seconds: Sequence[float]) -> list[str]:
    """Format a row's figures. Those of the two threads are written as "training + messages"."""
    return [
        "{} + {}".format(*counts.launches),
        "{} + {}".format(*counts.syncs),
        "{:.0f} + {:.0f}".format(*(1e3 * part for part in seconds)),
        f"{counts.bytes_per_parameter:.1f}",
        f"{counts.peak_bytes / 1e6:.0f}",
    ]


def stored(counts: Counts, seconds: Sequence[float]) -> dict[str, object]:
    """Return a row's figures as they are stored."""
    figures = {name: value for name, value in vars(counts).items() if name != "last_step"}
    figures["bytes_per_parameter"] = round(counts.bytes_per_parameter, 1)
    return {**figures, "cpu_seconds": [round(part, 4) for part in seconds]}


def write(rows: Iterable[dict[str, object]]) -> None:
    """Replace these rows in the data file, which stays sorted with the smaller model first."""
    by_key = {tuple(row[name] for name in KEYS): row for row in (*json.loads(DATA.read_text("utf-8")), *rows)}
    lines = (json.dumps(by_key[key]) for key in sorted(by_key))
    DATA.write_text("[\n" + ",\n".join(lines) + "\n]\n", "utf-8")


def print_row(row: Sequence[str], markdown: bool) -> None:
    if markdown:
        print(f"| {' | '.join(row)} |", flush=True)
    else:
        widths = (5, 6, 8, 9, 13, 9, 11, 16, 10)
        print("  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)), flush=True)


def print_lines(counts: Counts, setup: Setup) -> None:
    """Print the launches, synchronizations and traffic of one step by source line, including the base optimizer's."""
    for thread, work in (("training", counts.last_step.training), ("message", counts.last_step.messages)):
        print(f"\n  {thread} thread: launches, torch's bytes per parameter")
        for line, count in work.launches.most_common():
            print(f"  {count:7} {work.torch_bytes[line] / counts.parameters:7.2f}  {line}")
        for line, count in work.syncs.most_common():
            print(f"  {count:7}   syncs  {line}")
    print("\n  Triton's bytes per parameter, in both threads")
    for name, nbytes in triton_traffic(replace(setup, layout="ddp")).items():
        print(f"  {nbytes:15.2f}  {name}")
    print()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for name, choices in (("model", list(MODELS)), ("layout", LAYOUTS), ("dtype", DTYPES)):
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    parser.add_argument("--method", nargs="+", choices=METHODS, default=METHODS[:1])
    parser.add_argument("--workers", type=int, default=WORKERS)
    parser.add_argument("--options", type=json.loads, default={}, help="""of the method, as '{"bucket_mb": 400}'""")
    parser.add_argument("--lines", action="store_true", help="list launches, syncs and traffic by source line")
    parser.add_argument("--markdown", action="store_true")
    parser.add_argument("--write", action="store_true", help="store the figures for the tests")


def print_table(arguments: argparse.Namespace) -> None:
    print_row(COLUMNS, arguments.markdown)
    if arguments.markdown:
        print("|---" * len(COLUMNS) + "|")
    for model, layout, dtype in product(arguments.model, arguments.layout, arguments.dtype):
        shapes = MODELS[model]
        plain = Setup("none", layout, getattr(torch, dtype), arguments.workers)
        baseline = count(shapes, plain)
        baseline_seconds, _ = cpu_seconds(shapes, plain, baseline)
        figures = cells(baseline, (baseline_seconds, 0.0))
        print_row([model, layout, dtype, "none", *figures[:-1], ""], arguments.markdown)
        for method in arguments.method:
            setup = replace(plain, method=method, options=tuple(arguments.options.items()))
            counts = count(shapes, setup, arguments.lines).added_to(baseline)
            training_seconds, message_seconds = cpu_seconds(shapes, setup, counts)
            seconds = max(0.0, training_seconds - baseline_seconds), message_seconds
            print_row([model, layout, dtype, method, *cells(counts, seconds)], arguments.markdown)
            if arguments.lines:
                print_lines(counts, setup)
            if arguments.write:
                write([{"model": model, "layout": layout, "dtype": dtype, **stored(counts, seconds)}])
