"""Run a benchmark's module as one rank on each emulated host, and collect its result."""

from __future__ import annotations

import importlib
import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from multiprocessing import forkserver
from pathlib import Path
from typing import Any
from unittest import mock

import decent_opt
from benchmarks.cluster import Cluster, wait_for
from benchmarks.speed import ROOT

LIMIT = 3600.0  # seconds per run
VARIABLES = {
    "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
    "CUDA_VISIBLE_DEVICES": "",
    "HF_HUB_OFFLINE": "1",  # Emulated hosts reach only each other.
    # Without these, glibc returns large tensors to the kernel, and page faults take much of a step.
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(2**32),
}


def run_module(cluster: Cluster, prefix: list[str], *arguments: str) -> Any:
    """Run `PREFIX python -m ARGUMENTS OUTPUT` on each host, and return the JSON value in OUTPUT."""
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "result.json")
        command = [*prefix, sys.executable, "-m", *arguments, str(output)]
        hosts = [cluster.start(host, command, GROUP_RANK=str(host), **VARIABLES) for host in range(cluster.hosts)]
        if any(wait_for(hosts, LIMIT)):
            raise SystemExit(f"{' '.join(command)} failed, or took longer than {LIMIT:g} s")
        return json.loads(output.read_text("utf-8"))


def fork_module(cluster: Cluster, config: dict[str, Any] | None, module: str, *arguments: str) -> Any:
    """Call a module's `main(*arguments, output)` on each host, and return the JSON value in `output`.

    The ranks are forks of a process that has imported the module once, because the imports take as long as a small
    job. They pass `config` to `decent_opt.enable`, unless it is None.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, module])
    with mock.patch.dict(os.environ, VARIABLES, OMP_NUM_THREADS="1"):
        forkserver.ensure_running()
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "result.json")
        deadline = time.monotonic() + LIMIT
        ranks = []
        try:
            for host in range(cluster.hosts):
                rank = context.Process(target=_rank, args=(cluster, host, config, module, [*arguments, str(output)]))
                rank.start()
                ranks.append(rank)
            while (codes := {rank.exitcode for rank in ranks}) != {0}:
                if any(codes) or time.monotonic() > deadline:
                    raise SystemExit(f"{module} {' '.join(arguments)} failed, or took longer than {LIMIT:g} s")
                time.sleep(0.1)
        finally:
            for rank in ranks:
                rank.kill()
                rank.join()
        return json.loads(output.read_text("utf-8"))


def _rank(cluster: Cluster, host: int, config: dict[str, Any] | None, module: str, arguments: Sequence[str]) -> None:
    cluster.enter(host)
    os.environ["GROUP_RANK"] = str(host)
    if config is not None:
        decent_opt.enable(config)
    importlib.import_module(module).main(*arguments)
