"""Run a program on 2 hosts x 2 ranks, with and without `decent-opt run`, and compare the two runs.

The hosts are network namespaces. The kernel counts the bytes between them, and they have no route to anywhere else.
Each rank has an emulated GPU, and any finding of its race checker fails the run.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from emulated_gpu.build import why_unavailable

from benchmarks.cluster import Cluster, why_not
from decent_opt.native import build
from tests.recipes.launching import ROOT, marked

HERE = Path(__file__).parent
HOSTS = 2
RANKS_PER_HOST = 2
STEPS = 24  # The all-gather takes its fast path after 20 steps.
TIMEOUT = 900
OFFLINE = {
    "DO_NOT_TRACK": "1",
    "HF_DATASETS_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "USE_HF": "1",  # ms-swift would use ModelScope.
    "WANDB_MODE": "disabled",
}


@dataclass(frozen=True)
class Run:
    """What the ranks of a finished run have recorded.

    Attributes:
        folder: The working directory.
        losses: One row per rank, and one column per step.
        shard_sizes: The number of parameter elements on each rank.
        bytes_per_step: What a host sends in a step after the first, on average.
        total_bytes: What both hosts have sent, including startup and saving.
    """

    folder: Path
    losses: torch.Tensor
    shard_sizes: list[int]
    bytes_per_step: float
    total_bytes: int

    def __str__(self) -> str:
        losses = self.losses.mean(0)
        return (
            f"{self.folder.name}: loss {losses[0]:.4f} -> {losses[-1]:.4f}, "
            f"{self.bytes_per_step / 1e6:.2f} MB per host and step, {self.total_bytes / 1e6:.1f} MB in total"
        )


def installed(program: str) -> Path:
    """Return the folder into which `make programs` has installed a program, or skip the test."""
    folder = ROOT / ".venv-programs" / program
    if not (folder / ".installed").exists():
        pytest.skip(f"{program} is not installed; run `make programs`")
    return folder


def train_both(folder: Path, command: str, packages: Sequence[Path] = ()) -> tuple[Run, Run]:
    """Run a shell command without and then with decent-opt, each in a subfolder. `packages` take precedence."""
    if (reason := why_unavailable() or why_not()) is not None:
        pytest.skip(reason)
    build.library()  # Each rank would otherwise compile the kernels.
    plain = train(folder / "plain", command, packages)
    ours = train(folder / "ours", f"decent-opt run -- {command}", packages)
    print(plain, ours, sep="\n")
    return plain, ours


def check_same_training(plain: Run, ours: Run) -> None:
    """Check that both runs shard and learn alike, and that our steps send far fewer bytes."""
    assert ours.shard_sizes == plain.shard_sizes
    # Weights travel losslessly, so nothing differs before the first update.
    assert torch.equal(ours.losses[:, 0], plain.losses[:, 0])
    progress = (plain.losses[:, 0] - plain.losses[:, -1]).mean()
    assert progress > 0.05 * plain.losses[:, 0].mean()
    # Relative to the progress, because a run that learns nothing would be within a few percent of the loss itself.
    assert (ours.losses - plain.losses).abs().max() < 0.05 * progress
    # The lowest measured ratio is 6.4, with tensor parallelism, where the plain run sends the least.
    assert plain.bytes_per_step > 6 * ours.bytes_per_step
    assert plain.total_bytes > 2 * ours.total_bytes


def train(folder: Path, command: str, packages: Sequence[Path]) -> Run:
    """Run a shell command on both hosts of a new cluster, and read the records of its ranks."""
    folder.mkdir()
    # On an unlimited link, the launcher could decide not to compress.
    with Cluster(HOSTS, rate=10**9, name=f"do{os.getpid()}g") as cluster:
        try:
            hosts = [_start(cluster, host, folder, command, packages) for host in range(HOSTS)]
            codes = _wait(hosts)
        finally:
            for process in marked(f"DECENT_OPT_TEST={folder}"):
                with suppress(ProcessLookupError):
                    os.kill(process, signal.SIGKILL)
        total_bytes = sum(cluster.sent(host) for host in range(HOSTS))
    assert codes == [0] * HOSTS, "\n".join(log.read_text("utf-8") for log in sorted(folder.glob("host*.log")))
    findings = folder / "findings.log"
    assert not findings.exists(), findings.read_text("utf-8")

    files = [folder / f"rank{rank}.jsonl" for rank in range(HOSTS * RANKS_PER_HOST)]
    ranks = [[json.loads(line) for line in file.read_text("utf-8").splitlines()] for file in files]
    assert {len(steps) for steps in ranks} == {STEPS}
    sent = [steps[-1]["sent"] - steps[0]["sent"] for steps in ranks]
    return Run(
        folder=folder,
        losses=torch.tensor([[step["loss"] for step in steps] for steps in ranks]),
        shard_sizes=[steps[-1]["shard_size"] for steps in ranks],
        bytes_per_step=sum(sent) / len(sent) / (STEPS - 1),
        total_bytes=total_bytes,
    )


def _start(
    cluster: Cluster, host: int, folder: Path, command: str, packages: Sequence[Path]
) -> subprocess.Popen[bytes]:
    path = [*(package / "bin" for package in packages), Path(sys.executable).parent, os.environ["PATH"]]
    variables = {
        "PATH": os.pathsep.join(map(str, path)),
        "PYTHONPATH": os.pathsep.join(map(str, [HERE / "recording", ROOT / "tests/emulator", *packages, ROOT])),
        "NNODES": str(HOSTS),
        "NODE_RANK": str(host),
        "NPROC_PER_NODE": str(RANKS_PER_HOST),
        "MASTER_ADDR": cluster.address(0),
        "MASTER_PORT": "29500",
        "GLOO_SOCKET_IFNAME": "eth0",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(RANKS_PER_HOST))),
        "EMULATED_GPU_LOG": str(folder / "findings.log"),
        "HF_HOME": str(folder / f"cache{host}"),
        "MODELSCOPE_CACHE": str(folder / f"cache{host}"),
        "DECENT_OPT_TEST": str(folder),
    }
    inside = ["ip", "netns", "exec", cluster.namespace(host), "bash", "-c", command]
    with open(folder / f"host{host}.log", "wb") as log:
        return subprocess.Popen(inside, cwd=folder, env=os.environ | OFFLINE | variables, stdout=log, stderr=log)


def _wait(hosts: list[subprocess.Popen[bytes]]) -> list[int | None]:
    """Return the exit codes when all hosts have ended, one has failed, or the time is up."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        codes = [host.poll() for host in hosts]
        if None not in codes or any(codes) or time.monotonic() > deadline:
            return codes
        time.sleep(0.5)
