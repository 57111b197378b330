"""Seconds and bytes per step by method, link, model and step, on emulated hosts with slow links.

    python -m benchmarks.speed                                     every method at 100 Mbit/s, 5M parameters
    python -m benchmarks.speed --full                              all links
    python -m benchmarks.speed --links 20 1000 --methods ddp ours:period=4 --millions 20 --hosts 8
    python -m benchmarks.speed --optimizer adamw --window 65 160   after the rounds that wait with a common model
    python -m benchmarks.speed --methods ddp-bf16 quantized-4bit quantized-2bit --output new.jsonl

A row a cell goes to `benchmarks/results/speed.jsonl`; what is there is not measured again. `seconds` are those of a
step, `alone` those of a step without an exchange, `processor` those that all threads of a worker compute in a step,
`bytes` what a host sends per step by its interface's counter. Needs root and iproute2, see cluster.py, and a machine
that does nothing else.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks import jsonl
from benchmarks.cluster import Cluster, wait_for, why_not
from benchmarks.methods import METHODS, find, installed, without_lr
from benchmarks.step_time import OPTIMIZERS

ROOT = Path(__file__).resolve().parents[1]
RESULTS = jsonl.RESULTS / "speed.jsonl"
LINKS = {20: 1000.0, 100: 1000.0, 1000: 200.0}  # Mbit/s -> microseconds of delay, one way


@contextmanager
def cluster_of(hosts: int, mbit: int) -> Iterator[Cluster]:
    """A cluster that is gone after the block, however it ends.

    One at a time on a machine: two measurements would disturb each other. What a killed one has left is removed first.
    """
    with open(Path(tempfile.gettempdir(), "decent-opt-speed.lock"), "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit("speed: another measurement is running on this machine") from None
        Cluster(0, name="speed").down()
        with Cluster(hosts, mbit * 10**6, LINKS[mbit], "speed") as cluster:
            yield cluster


def measure(cluster: Cluster, cell: jsonl.Row, seconds: float, limit: float) -> jsonl.Row | None:
    """The numbers of step_time.py, which runs on each host; None if it failed or took longer than `limit` seconds."""
    arguments = {name: cell.get(name) for name in ("method", "millions", "compute", "optimizer", "window")}
    arguments |= {"seconds": seconds}
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "numbers.json")
        command = [sys.executable, "-m", "benchmarks.step_time", json.dumps(arguments), str(output)]
        codes = wait_for([cluster.start(host, command, PYTHONPATH=path) for host in range(cluster.hosts)], limit)
        return None if any(codes) else json.loads(output.read_text("utf-8"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", default=list(METHODS), metavar="NAME", help=f"of {', '.join(METHODS)}")
    parser.add_argument("--links", nargs="+", type=int, choices=LINKS, default=[100], help="Mbit/s")
    parser.add_argument("--millions", nargs="+", type=float, default=[5.0], help="parameters of the model, in millions")
    parser.add_argument("--compute", nargs="+", type=float, default=[0.25], help="seconds a step without a network")
    parser.add_argument("--hosts", type=int, default=4)
    parser.add_argument("--optimizer", choices=OPTIMIZERS, default="sgd")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long a cell is measured, after its warm-up")
    parser.add_argument("--window", nargs=2, type=int, metavar=("FIRST", "LAST"), help="measure these steps instead")
    parser.add_argument("--limit", type=float, default=600.0, help="seconds after which a cell is given up")
    parser.add_argument("--output", type=Path, default=RESULTS, help="a new file measures all cells again")
    parser.add_argument("--full", action="store_true", help="all links")
    options = parser.parse_args()
    if options.window and not 1 <= options.window[0] <= options.window[1]:
        parser.error(f"--window: allowed is 1 <= FIRST <= LAST, got {options.window}")
    if (reason := why_not()) is not None:
        raise SystemExit(f"speed: {reason}")
    for name in options.methods:
        find(name)  # a wrong name is told now, not in an hour
    methods = list(dict.fromkeys(map(without_lr, installed(options.methods))))
    for end in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(end, lambda number, _: sys.exit(128 + number))  # an exception, so that the cluster goes

    for mbit in LINKS if options.full else options.links:
        shared = {"mbit": mbit, "hosts": options.hosts, "optimizer": options.optimizer}
        shared |= {"window": options.window} if options.window else {}
        jobs = [{"millions": size, **shared, "compute": step} for step in options.compute for size in options.millions]
        cells = [{"method": method, **job} for job in jobs for method in methods]
        cells = [cell for cell in cells if not jsonl.has(options.output, cell)]
        if not cells:
            continue
        with cluster_of(options.hosts, mbit) as cluster:
            for cell in cells:
                numbers = measure(cluster, cell, options.seconds, options.limit)
                if numbers is None:
                    print(cell, f"failed, or took longer than {options.limit:g} s", flush=True)
                    continue
                jsonl.append(options.output, cell | numbers)
                print(json.dumps(cell | numbers), flush=True)


if __name__ == "__main__":
    main()
