"""Run a program that starts Ray, in a network namespace that has only loopback, so that Ray can probe nothing else.

The program also has a namespace of processes, all of which end with it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from benchmarks.cluster import why_not
from decent_opt.native import build
from tests.programs.two_hosts import HERE, OFFLINE, TIMEOUT, installed
from tests.recipes.launching import ROOT

ISOLATED = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]


class Output(NamedTuple):
    """What a driver has stored in result.json, and decent-opt's lines in its output, which includes the actors'."""

    result: Any
    lines: list[str]

    def having(self, text: str) -> list[str]:
        return [line for line in self.lines if text in line]


def run_driver(folder: Path, arguments: Sequence[str], launcher: Sequence[str] = ()) -> Output:
    """Run Python with Ray and verl on its path. `launcher` is a command in front of it."""
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    path = os.pathsep.join(map(str, [installed("verl"), HERE, ROOT]))
    build.library()  # Each rank would otherwise compile the kernels.
    command = [*ISOLATED, "bash", "-c", 'ip link set lo up && "$@"', "-", *launcher, sys.executable, *arguments]
    log = folder / "output.log"
    # The paths of Ray's sockets would be too long in pytest's folders.
    with tempfile.TemporaryDirectory(prefix="ray") as sockets, log.open("wb") as output:
        variables = {
            "PYTHONPATH": path,
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_DEDUP_LOGS": "0",
            "RAY_TMPDIR": sockets,
            "HOME": sockets,  # Ray writes a file there.
            "RAY_worker_niceness": "0",  # On a busy machine, the workers would starve.
            "RAY_worker_register_timeout_seconds": str(TIMEOUT),
            "RAY_raylet_start_wait_time_s": str(TIMEOUT),
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
            "DECENT_OPT_REPORT": "1",
        }
        environment = os.environ | OFFLINE | variables
        done = subprocess.run(command, cwd=folder, env=environment, stdout=output, stderr=output, timeout=TIMEOUT)
    text = log.read_text("utf-8")
    assert done.returncode == 0, text
    lines = [line for line in text.splitlines() if "decent-opt" in line]
    return Output(json.loads((folder / "result.json").read_text("utf-8")), lines)
