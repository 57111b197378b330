"""Step time and traffic of each method on emulated hosts. `decent-opt plan` is checked against these results.

    python -m benchmarks.speed                                     every method at 100 Mbit/s, 5M parameters
    python -m benchmarks.speed --links 20 1000 --methods ddp pd:period=4 --millions 20 --hosts 8
    python -m benchmarks.speed --methods cpd --optimizer adamw --window 65 160         only these steps

Each cell appends a row to `benchmarks/results/speed.jsonl`, and cells that are there are not measured again. `seconds`
is the step time, `alone` the step time without communication, `processor` a worker's CPU time per step, and `bytes`
what a host sends per step, read from its network interface. Needs root, iproute2 and an otherwise idle machine; see
cluster.py.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks import jsonl
from benchmarks.cluster import Cluster, raise_on_termination, wait_for, why_not
from benchmarks.methods import METHODS, find
from benchmarks.step_time import OPTIMIZERS

ROOT = Path(__file__).resolve().parents[1]
RESULTS = jsonl.RESULTS / "speed.jsonl"
LINKS = {20: 1000.0, 100: 1000.0, 1000: 200.0}  # Mbit/s -> microseconds of delay, one way


@contextmanager
def cluster_of(hosts: int, mbit: int, has_latency: bool = True) -> Iterator[Cluster]:
    """Create emulated hosts, and remove them after the block.

    A lock prevents concurrent measurements, which would disturb each other. A killed run's hosts are removed first.
    """
    with open(Path(tempfile.gettempdir(), "decent-opt-speed.lock"), "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit("speed: another measurement is running on this machine") from None
        Cluster(0, name="speed").down()
        with Cluster(hosts, mbit * 10**6, LINKS[mbit] if has_latency else 0.0, "speed") as cluster:
            yield cluster


def measure(cluster: Cluster, cell: jsonl.Row, seconds: float, limit: float) -> jsonl.Row | None:
    """Run step_time.py on each host and return its numbers, or None if it failed or took over `limit` seconds."""
    arguments = {name: value for name, value in cell.items() if name not in ("mbit", "hosts")}
    arguments |= {"seconds": seconds}
    path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "numbers.json")
        command = [sys.executable, "-m", "benchmarks.step_time", json.dumps(arguments), str(output)]
        codes = wait_for([cluster.start(host, command, PYTHONPATH=path) for host in range(cluster.hosts)], limit)
        return None if any(codes) else json.loads(output.read_text("utf-8"))


def measure_missing(cells: Sequence[jsonl.Row], output: Path, seconds: float = 30.0, limit: float = 600.0) -> None:
    """Measure the cells that `output` does not have yet, and append them to it."""
    missing = [cell for cell in cells if not jsonl.has(output, cell)]
    if missing and (reason := why_not()) is not None:
        raise SystemExit(f"speed: {reason}")
    raise_on_termination()
    for cell in missing:
        with cluster_of(cell["hosts"], cell["mbit"]) as cluster:
            numbers = measure(cluster, cell, seconds, limit)
        if numbers is None:
            raise SystemExit(f"speed: {cell} failed, or took longer than {limit:g} s")
        jsonl.append(output, cell | numbers)
        print(json.dumps(cell | numbers), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", default=list(METHODS), metavar="NAME", help=f"of {', '.join(METHODS)}")
    parser.add_argument("--links", nargs="+", type=int, choices=LINKS, default=[100], help="Mbit/s")
    parser.add_argument("--millions", nargs="+", type=float, default=[5.0], help="parameters of the model, in millions")
    parser.add_argument("--compute", nargs="+", type=float, default=[0.25], help="seconds of compute per step")
    parser.add_argument("--hosts", type=int, default=4)
    parser.add_argument("--optimizer", choices=OPTIMIZERS, default="sgd")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long a cell is measured, after its warm-up")
    parser.add_argument("--window", nargs=2, type=int, metavar=("FIRST", "LAST"), help="measure these steps instead")
    parser.add_argument("--limit", type=float, default=600.0, help="seconds after which a cell is given up")
    parser.add_argument("--output", type=Path, default=RESULTS, help="a new file measures all cells again")
    options = parser.parse_args()
    if options.window and not 1 <= options.window[0] <= options.window[1]:
        parser.error(f"--window must satisfy 1 <= FIRST <= LAST, got {options.window}")
    for name in options.methods:
        find(name)  # Report a wrong name now, not in an hour.

    shared = {"hosts": options.hosts, "optimizer": options.optimizer}
    shared |= {"window": options.window} if options.window else {}
    cells = [
        {"method": method, "millions": millions, "mbit": mbit, **shared, "compute": compute}
        for mbit in options.links
        for compute in options.compute
        for millions in options.millions
        for method in options.methods
    ]
    measure_missing(cells, options.output, options.seconds, options.limit)


if __name__ == "__main__":
    main()
