"""Time the codecs, what one rank adds to a step, and an unchanged Llama script on shaped links, all on one GPU.

    python -m benchmarks.gpu                      measure what is not stored for this GPU, and print the tables
    python -m benchmarks.gpu codecs overhead       only the measurements whose names match one of these patterns
    python -m benchmarks.gpu --tiny               rehearse with a tiny model, also on CPUs
    python -m benchmarks.gpu --report             print the tables of the stored results

The links need root and iproute2. `README.md` has the method.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path

import torch

from benchmarks import cluster, jsonl, machine
from benchmarks.gpu import kernels, links, overhead, report
from benchmarks.gpu.timing import DEVICE
from benchmarks.jsonl import Row


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m benchmarks.gpu", description=__doc__, formatter_class=formatter)
    parser.add_argument("patterns", nargs="*", type=re.compile, default=[re.compile("")], help="such as link:1B:fsdp2")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run on the links")
    parser.add_argument("--tiny", action="store_true")
    parser.add_argument("--report", action="store_true")
    parser.add_argument("--output", type=Path, help="by default results/gpu.jsonl, or runs/gpu.jsonl with --tiny")
    args = parser.parse_args()
    output = args.output or (Path("runs") if args.tiny else jsonl.RESULTS) / "gpu.jsonl"
    if not (args.report or args.tiny or DEVICE.type == "cuda"):
        sys.exit(f"The benchmark needs a GPU, but torch {torch.__version__} finds none. Use --tiny or --report.")

    failed = [] if args.report else measure_missing(args.patterns, args.seeds, args.tiny, output)
    print(report.tables(jsonl.read(output)))
    if failed:
        sys.exit(f"These measurements failed and were not stored: {', '.join(failed)}")


def measure_missing(patterns: list[re.Pattern[str]], seeds: int, is_tiny: bool, output: Path) -> list[str]:
    """Append the selected results that are not stored yet, and return the names of those that failed."""
    setup = {"device": torch.cuda.get_device_name() if DEVICE.type == "cuda" else "CPU"} | machine.provenance()
    setup |= {name: version(name) for name in ("triton", "transformers", "deepspeed")}
    setup["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))

    def is_missing(name: str) -> bool:
        is_stored = jsonl.has(output, {"name": name, "device": setup["device"], "torch": setup["torch"]})
        return not is_stored and any(pattern.search(name) for pattern in patterns)

    cluster.raise_on_termination()
    failed = []
    start = time.monotonic()
    for name, row in _results(seeds, is_tiny, is_missing):
        print(f"{time.monotonic() - start:4.0f} s  {name}  {row.get('error', '')}", file=sys.stderr, flush=True)
        if "error" in row:
            failed.append(name)
        else:
            jsonl.append(output, {"name": name} | row | setup)
    return failed


def _results(seeds: int, is_tiny: bool, is_missing: Callable[[str], bool]) -> Iterator[tuple[str, Row]]:
    models = ["tiny"] if is_tiny else ["1B", "135M"]
    jobs = [job for model in models for seed in range(seeds) for job in links.jobs(model, seed) if is_missing(job.name)]
    if jobs and (reason := cluster.why_not()):
        sys.exit(f"The links cannot be emulated: {reason}. Pass `codecs overhead` to measure the rest.")
    if is_missing(name := f"codecs:{models[0]}"):
        yield name, kernels.measure(models[0])
    for model in models if is_tiny else [*models, "8B"]:
        for case in overhead.cases(model):
            if is_missing(case.name):
                yield case.name, overhead.measure(case)
    torch.cuda.empty_cache()
    for job, row in links.measure(jobs):
        yield job.name, row


if __name__ == "__main__":
    main()
