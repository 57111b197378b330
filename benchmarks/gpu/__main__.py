"""Time an unchanged Llama script on shaped links, compare the methods' loss, and time our kernels, all on one GPU.

    python -m benchmarks.gpu                      measure what is not stored for this GPU, and print the tables
    python -m benchmarks.gpu codecs overhead      only the measurements whose names match one of these patterns
    python -m benchmarks.gpu --tiny               rehearse with a tiny model, also on CPUs
    python -m benchmarks.gpu --report             print the tables of the stored results

The links and the loss need root and iproute2. `README.md` has the method.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from importlib.metadata import version
from pathlib import Path

import torch

from benchmarks import cluster, jsonl, machine
from benchmarks.gpu import hosts, kernels, links, loss, overhead, report
from benchmarks.gpu.timing import DEVICE
from benchmarks.jsonl import Row

Results = Iterator[tuple[str, Row]]


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m benchmarks.gpu", description=__doc__, formatter_class=formatter)
    parser.add_argument("patterns", nargs="*", type=re.compile, default=[re.compile("")], help="such as link:1B:fsdp2")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run on the links and for the loss")
    parser.add_argument("--pretrained", default=loss.PRETRAINED, help="a folder with %(default)s, instead of the Hub")
    parser.add_argument("--traces", type=Path, help="a folder for a profile of one step of each job on the links")
    parser.add_argument("--tiny", action="store_true")
    parser.add_argument("--report", action="store_true")
    parser.add_argument("--output", type=Path, help="by default results/gpu.jsonl, or runs/gpu.jsonl with --tiny")
    args = parser.parse_args()
    output = args.output or (Path("runs") if args.tiny else jsonl.RESULTS) / "gpu.jsonl"
    if not (args.report or args.tiny or DEVICE.type == "cuda"):
        sys.exit(f"The benchmark needs a GPU, but torch {torch.__version__} finds none. Use --tiny or --report.")

    failed = [] if args.report else measure_missing(args, output)
    print(report.tables(jsonl.read(output)))
    if failed:
        sys.exit(f"These measurements failed and were not stored: {', '.join(failed)}")


def measure_missing(args: argparse.Namespace, output: Path) -> list[str]:
    """Append the selected results that are not stored yet, and return the names of those that failed."""
    setup = {"device": torch.cuda.get_device_name() if DEVICE.type == "cuda" else "CPU"} | machine.provenance()
    setup |= {name: version(name) for name in ("triton", "transformers", "deepspeed")}
    setup["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))

    def is_missing(name: str) -> bool:
        is_stored = jsonl.has(output, {"name": name, "device": setup["device"], "torch": setup["torch"]})
        return not is_stored and any(pattern.search(name) for pattern in args.patterns)

    cluster.raise_on_termination()
    failed = []
    start = time.monotonic()
    for name, row in _results(args, is_missing):
        print(f"{time.monotonic() - start:4.0f} s  {name}  {row.get('error', '')}", file=sys.stderr, flush=True)
        if "error" in row:
            failed.append(name)
        else:
            jsonl.append(output, {"name": name} | row | setup)
    return failed


def _results(args: argparse.Namespace, is_missing: Callable[[str], bool]) -> Results:
    """Measure the most important rows first, so that an interrupted run is still useful."""
    size = "tiny" if args.tiny else "1B"
    yield from _links(size, [0], args.traces, is_missing)
    yield from _loss([0], args, is_missing)
    yield from _overhead(size, is_missing)
    if is_missing(name := f"codecs:{size}"):
        yield name, kernels.measure(size)
    if not args.tiny:
        yield from _overhead("8B", is_missing)
        yield from _overhead("135M", is_missing)
    yield from _links(size, range(1, args.seeds), args.traces, is_missing)
    yield from _loss(range(1, args.seeds), args, is_missing)
    if not args.tiny:
        yield from _links("135M", range(args.seeds), args.traces, is_missing)


def _links(size: str, seeds: Iterable[int], traces: Path | None, is_missing: Callable[[str], bool]) -> Results:
    if traces is not None:
        traces.mkdir(parents=True, exist_ok=True)
    yield from _on_hosts([job for seed in seeds for job in links.jobs(size, seed, traces) if is_missing(job.name)])


def _loss(seeds: Iterable[int], args: argparse.Namespace, is_missing: Callable[[str], bool]) -> Results:
    size = "tiny" if args.tiny else "135M"
    with tempfile.TemporaryDirectory() as folder:
        jobs = [job for seed in seeds for job in loss.jobs(size, Path(folder), seed) if is_missing(job.name)]
        if jobs:
            loss.prepare(size, args.pretrained, Path(folder))
        yield from _on_hosts(jobs)


def _overhead(size: str, is_missing: Callable[[str], bool]) -> Results:
    for case in overhead.cases(size):
        if is_missing(case.name):
            yield case.name, overhead.measure(case)


def _on_hosts(jobs: list[hosts.Job]) -> Results:
    if jobs and (reason := cluster.why_not()):
        sys.exit(f"The hosts cannot be emulated: {reason}. Pass `codecs overhead` to measure the rest.")
    torch.cuda.empty_cache()
    return hosts.measure(jobs)


if __name__ == "__main__":
    main()
