"""Run a script on emulated hosts that share one GPU, over NCCL and a link of a given rate. Needs root.

The script imports its libraries, calls `wait_for_turn`, and ends with `write_result`.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks import torchrun
from benchmarks.cluster import Cluster
from benchmarks.jsonl import Row
from decent_opt.cli.doctor.gpu_ranks import shared_gpu_variables

LIMIT = 300  # seconds per job


class Job(NamedTuple):
    """A run of a script, with one rank per host.

    Attributes:
        script: The arguments of torchrun.
        options: Those of `decent-opt run`, or none to run without decent-opt.
        gbits: The link's rate, or 0 for no limit.
    """

    name: str
    script: list[str]
    options: dict[str, object]
    hosts: int = 2
    gbits: int = 0


def options_of(method: str) -> dict[str, object]:
    """Return the options for a method's name in a job. "sparse-8" and "cpd-8" fix the period, and "plain" has none."""
    algorithm, _, period = method.partition("-")
    if algorithm == "plain":
        return {}
    if not period:
        return {"algorithm": algorithm}
    return {"algorithm": algorithm} | ({"tau": 1 / int(period)} if algorithm == "sparse" else {"period": int(period)})


def measure(jobs: Sequence[Job]) -> Iterator[tuple[str, Row]]:
    """Yield each job's name and result. While one runs, the next imports its libraries."""
    with ExitStack() as cleanup:
        runs = (cleanup.enter_context(_Run(job, index)) for index, job in enumerate(jobs))
        following = next(runs, None)
        while (run := following) is not None:
            run.start()
            following = next(runs, None)
            yield run.job.name, run.result()


def wait_for_turn() -> None:
    """Wait in the script until the previous job has left the GPU."""
    while not Path("go").exists():
        time.sleep(0.05)


def write_result(result: Row) -> None:
    """Pass the script's measurements to `measure`. Only those of rank 0 count."""
    if os.environ["RANK"] == "0":
        Path("result.json").write_text(json.dumps(result), "utf-8")


class _Run(ExitStack):
    """A job's hosts, which wait for `start` before they use the GPU."""

    def __init__(self, job: Job, index: int) -> None:
        super().__init__()
        self.job = job
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        cluster = self.enter_context(Cluster(job.hosts, job.gbits * 10**9, name=f"gpu{os.getpid()}x{index}x"))
        self._hosts = [self._launch(cluster, host) for host in range(job.hosts)]
        self.callback(torchrun.succeed, self._hosts, 0)

    def start(self) -> None:
        (self._folder / "go").touch()

    def result(self) -> Row:
        """Wait for the hosts, and return the script's measurements or the end of its output."""
        with self:
            if torchrun.succeed(self._hosts, LIMIT):
                return json.loads((self._folder / "result.json").read_text("utf-8"))
            logs = sorted(self._folder.glob("host*.log"))
            return {"error": "\n".join(log.read_text("utf-8", "replace")[-6000:] for log in logs)}

    def _launch(self, cluster: Cluster, host: int) -> subprocess.Popen[bytes]:
        job = self.job
        prefix = [*torchrun.LAUNCHER, "--config", json.dumps(job.options), "--"] if job.options else []
        variables = {"OMP_NUM_THREADS": str(max(1, torch.get_num_threads() // (2 * job.hosts)))}
        variables |= shared_gpu_variables(host) | {"NCCL_SOCKET_IFNAME": "eth0"}
        variables["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
        with (self._folder / f"host{host}.log").open("wb") as log:
            return torchrun.start(cluster, host, self._folder, prefix, job.script, log, **variables)
