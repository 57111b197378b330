"""Launch ranks with torchrun on emulated hosts, as a user would."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import IO

from benchmarks.cluster import Cluster
from benchmarks.speed import ROOT

LAUNCHER = (sys.executable, "-m", "decent_opt.cli", "run")


def start(
    cluster: Cluster,
    host: int,
    folder: Path,
    prefix: list[str],
    arguments: list[str],
    log: IO[bytes] | None = None,
    **variables: str,
) -> subprocess.Popen[bytes]:
    """Start `prefix torchrun arguments` on a host, in a folder. It sees no GPU unless `variables` names one."""
    # The cluster's variables describe one rank per host, and here torchrun sets them.
    command = ["env", "--chdir", str(folder), "-u", "RANK", "-u", "LOCAL_RANK", "-u", "WORLD_SIZE", *prefix]
    command += [sys.executable, "-m", "torch.distributed.run", f"--nnodes={cluster.hosts}", f"--node-rank={host}"]
    command += [f"--master-addr={cluster.address(0)}", *arguments]
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    return cluster.start(host, command, log, **{"PYTHONPATH": path, "CUDA_VISIBLE_DEVICES": ""} | variables)


def succeed(hosts: list[subprocess.Popen[bytes]], limit: float) -> bool:
    """Wait until all hosts have ended, one has failed or `limit` seconds have passed, and leave no process behind."""
    deadline = time.monotonic() + limit
    codes: list[int | None] = [None]
    try:
        while None in codes and not any(codes) and time.monotonic() < deadline:
            time.sleep(0.1)
            codes = [host.poll() for host in hosts]
    finally:
        for host in hosts:
            host.terminate()  # Killing torchrun would orphan its ranks, which run in sessions of their own.
        for host in hosts:
            host.wait()
    return all(code == 0 for code in codes)
