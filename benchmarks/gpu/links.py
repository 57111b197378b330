"""Time `script.py` on two emulated hosts that share one GPU, over NCCL and a link of a given rate. Needs root."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks import torchrun
from benchmarks.cluster import Cluster
from benchmarks.jsonl import Row
from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS
from decent_opt.cli.doctor.gpu_ranks import shared_gpu_variables

HOSTS = 2
LIMIT = 200  # seconds per job
BATCHES = {"tiny": (2, 1, 16), "135M": (1, 8, 2048), "1B": (4, 2, 2048)}  # micro-batches, rows and length


class Job(NamedTuple):
    """A run of the script.

    Attributes:
        method: That of decent-opt, or "plain" to run without it. "sparse-8" fixes the share of `sparse` at 1/8.
        gbits: The link's rate, or 0 if the ranks do not communicate.
        warmup, steps: The steps before those that are timed, and those that are timed.
        seed: That of the weights and of the tokens.
    """

    model: str
    engine: str
    method: str
    gbits: int
    warmup: int
    steps: int
    seed: int

    @property
    def name(self) -> str:
        return f"link:{self.model}:{self.engine}:{self.method}:{self.gbits}:seed{self.seed}"


def jobs(model: str, seed: int = 0) -> list[Job]:
    """Return a model's jobs. The slow rivals get few steps, which hardly vary because the link sets their time."""
    fast_path = STRICT_STEPS + 2
    settings = [
        ("alone", "plain", 0, 3, 6),
        ("ddp", "allreduce", 10, 3, 6),
        ("bf16-hook", "plain", 10, 2, 3),
        ("ddp", "plain", 10, 2, 2),
        ("powersgd", "plain", 10, 4, 6),
        ("fsdp2", "allreduce", 10, fast_path, 4),
        ("fsdp2", "plain", 10, 1, 1),
        ("zero3", "allreduce", 10, fast_path, 4),
        ("zero3", "plain", 10, 1, 1),
        ("ddp", "sparse-8", 1, 6, 8),
        ("ddp", "sparse", 1, 66, 8),  # The preset sends an eighth from step 64 on, at the earliest.
        ("ddp", "cpd", 1, 16, 16),
    ]
    return [Job(model, *setting, seed) for setting in settings]


def measure(jobs: Sequence[Job]) -> Iterator[tuple[Job, Row]]:
    """Yield each job's result. While one runs, the next imports its libraries."""
    with ExitStack() as cleanup:
        runs = (cleanup.enter_context(_Run(job, index)) for index, job in enumerate(jobs))
        following = next(runs, None)
        while (run := following) is not None:
            run.start()
            following = next(runs, None)
            yield run.job, run.result()


class _Run(ExitStack):
    """A job's hosts, which wait for `start` before they use the GPU."""

    def __init__(self, job: Job, index: int) -> None:
        super().__init__()
        self.job = job
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        cluster = self.enter_context(Cluster(HOSTS, job.gbits * 10**9, name=f"gpu{os.getpid()}x{index}x"))
        self._hosts = [self._launch(cluster, host) for host in range(HOSTS)]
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
        batch = BATCHES[job.model]
        prefix = [] if job.method == "plain" else [*torchrun.LAUNCHER, "--config", json.dumps(_options(job)), "--"]
        script = ["-m", "benchmarks.gpu.script", job.model, job.engine, "--batch", *map(str, batch)]
        script += [f"--warmup={job.warmup}", f"--steps={job.steps}", f"--seed={job.seed}"]
        if job.method == "cpd":
            script.append("--local-steps")
        variables = {"OMP_NUM_THREADS": str(max(1, torch.get_num_threads() // (2 * HOSTS)))}
        variables |= shared_gpu_variables(host) | {"NCCL_SOCKET_IFNAME": "eth0"}
        variables["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
        with (self._folder / f"host{host}.log").open("wb") as log:
            return torchrun.start(cluster, host, self._folder, prefix, script, log, **variables)


def _options(job: Job) -> dict[str, object]:
    algorithm, _, slices = job.method.partition("-")
    options: dict[str, object] = {"algorithm": algorithm}
    if slices:
        options["tau"] = 1 / int(slices)
    if job.engine == "fsdp2":
        options["micro_batches"] = BATCHES[job.model][0]
    return options
