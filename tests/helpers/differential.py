"""Run an unchanged script in new processes, with and without `decent-opt run`, and compare the results.

Each host is one torchrun on loopback. The script runs in the given folder, so that a later launch finds the checkpoints
of an earlier one. It stores its results with `report` from `tests/differential/scripts/harness.py`. Starting the
processes takes most of the time, so one launch may run several scenarios.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from emulated_gpu import activation

from decent_opt.cli.doctor.gpu_ranks import shared_gpu_variables
from tests.helpers.forking import ForkedPython, can_fork, torchrun_variables
from tests.helpers.ports import reserve_port
from tests.recipes.launching import ROOT, STARTUP, run_together

SCRIPTS = ROOT / "tests" / "differential" / "scripts"
LIMIT = 400  # seconds per launch


@dataclass(frozen=True)
class Launch:
    """What one launch has printed, and what each rank has reported for each scenario."""

    output: str
    results: dict[str, list[dict[str, Any]]]


def launch(
    script: str | Path,
    folder: Path,
    arguments: Sequence[str],
    options: Sequence[str] | None,
    hosts: Sequence[int] = (2, 2),
    *,
    fork: bool = False,
    gpu: bool = False,
) -> Launch:
    """Run a script once on all hosts, and fail the test unless all succeed and leave no process behind.

    Args:
        script: The name of a file in `SCRIPTS`, or an absolute path.
        options: The options of `decent-opt run`, or None to run without it.
        hosts: The number of ranks on each host.
        fork: Whether forked ranks, which enter through `python -m decent_opt.run`, may replace the real commands.
        gpu: Whether the hosts may share a real GPU, which is otherwise hidden. They always see the emulated one.
    """
    folder.mkdir(parents=True, exist_ok=True)
    records = Path(tempfile.mkdtemp(prefix="launch-", dir=folder))
    token = str(uuid.uuid4())
    environment = _environment(folder, records, token)
    if not (gpu or activation.is_active()):
        environment["CUDA_VISIBLE_DEVICES"] = ""
    logs = [records / f"host{host}.log" for host in range(len(hosts))]
    start = _fork_ranks if fork and can_fork() else partial(_start_hosts, gpu=gpu)
    processes = start([str(SCRIPTS / script), *arguments], options, hosts, folder, environment, logs)
    output = run_together(processes, token, logs, LIMIT)
    results = {}
    for scenario in filter(Path.is_dir, records.iterdir()):
        results[scenario.name] = [torch.load(scenario / f"{rank}.pt") for rank in range(sum(hosts))]
    return Launch(output, results)


def compared(
    script: str,
    folder: Path,
    scenarios: Sequence[str],
    options: Sequence[str] = (),
    hosts: Sequence[int] = (2, 2),
    gpu: bool = False,
) -> Launch:
    """Train scenarios of at least seven steps under `--compare`, and check that each pauses and resumes."""
    run = launch(
        "compared.py", folder, [script, "train", *scenarios], ["--compare", *options], hosts, fork=True, gpu=gpu
    )
    assert run.output.count("times as fast; continuing with decent-opt") == len(scenarios), run.output
    return run


def with_and_without(
    script: str,
    folder: Path,
    *launches: Sequence[str],
    options: Sequence[str] = (),
    hosts: Sequence[int] = (2, 2),
    fork: bool = False,
) -> tuple[list[Launch], list[Launch]]:
    """Run the launches, each given by its arguments, with decent-opt and in another folder without it.

    The plain launches use forked ranks, and `fork` applies to the others.
    """
    plain = [launch(script, folder / "plain", arguments, None, hosts, fork=True) for arguments in launches]
    ours = [launch(script, folder / "ours", arguments, options, hosts, fork=fork) for arguments in launches]
    return ours, plain


def assert_same_training(ours: Launch, plain: Launch, scenario: str, tolerance: float) -> None:
    """Check that all ranks hold one model, which differs from the plain run's only by the error of compression.

    Args:
        tolerance: The largest distance between the two runs' final weights, relative to the plain run's update.
    """
    first, *others = ours.results[scenario]
    expected = plain.results[scenario][0]
    assert all(torch.equal(other["weights"], first["weights"]) for other in others)
    assert torch.equal(first["initial"], expected["initial"])
    error = (first["weights"] - expected["weights"]).norm() / (expected["weights"] - expected["initial"]).norm()
    assert 0 < error < tolerance  # Without any error, nothing would have been compressed.


def assert_resumed_exactly(resumed: Launch, uninterrupted: Launch, scenario: str) -> None:
    """Check that a launch took fewer steps than another, and ended with bit-identical weights on every rank."""
    for own, expected in zip(resumed.results[scenario], uninterrupted.results[scenario], strict=True):
        assert 0 < own["steps"] < expected["steps"]
        assert torch.equal(own["weights"], expected["weights"])


def _environment(folder: Path, records: Path, token: str) -> dict[str, str]:
    environment = os.environ | {"DECENT_OPT_TEST": token, "RESULTS": str(records), "HF_HOME": str(folder / "hf")}
    environment |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    # STARTUP comes last, so that it does not hide the emulator's sitecustomize.
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(STARTUP)]))
    return environment


def _start_hosts(
    program: list[str],
    options: Sequence[str] | None,
    hosts: Sequence[int],
    folder: Path,
    environment: dict[str, str],
    logs: list[Path],
    gpu: bool,
) -> Iterator[subprocess.Popen[bytes]]:
    programs = Path(sys.executable).parent
    launcher = [] if options is None else [programs / "decent-opt", "run", *options, "--"]
    torchrun = [programs / "torchrun", f"--nnodes={len(hosts)}", "--master-addr=127.0.0.1", "--local-addr=127.0.0.1"]
    torchrun.append(f"--master-port={reserve_port()}")
    for host, ranks in enumerate(hosts):
        command = [*launcher, *torchrun, f"--node-rank={host}", f"--nproc-per-node={ranks}", *program]
        variables = shared_gpu_variables(host) if gpu else {}
        with logs[host].open("w") as file:
            yield subprocess.Popen(command, cwd=folder, env=environment | variables, stdout=file, stderr=file)


def _fork_ranks(
    program: list[str],
    options: Sequence[str] | None,
    hosts: Sequence[int],
    folder: Path,
    environment: dict[str, str],
    logs: list[Path],
) -> Iterator[ForkedPython]:
    launcher = [] if options is None else ["-m", "decent_opt.run", *options]
    for variables in torchrun_variables(hosts, reserve_port()):
        log = logs[int(variables["GROUP_RANK"])]
        yield ForkedPython([*launcher, *program], folder, environment | variables, log, log)
