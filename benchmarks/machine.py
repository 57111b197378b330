"""Say where a result comes from, and keep timed runs alone on the machine."""

from __future__ import annotations

import platform
import re
import subprocess
import time
from collections.abc import Iterable
from importlib.metadata import version
from pathlib import Path

import psutil

MAX_OTHER_LOAD = 0.1  # cores that other processes may use during a timed run


def provenance() -> dict[str, str]:
    """Return the commit, the version of torch and the CPU."""
    command = ["git", "describe", "--always", "--dirty"]
    described = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True)
    return {"commit": described.stdout.strip(), "torch": version("torch"), "cpu": cpu_name()}


def cpu_name() -> str:
    """Return the model of this machine's CPU."""
    found = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text("utf-8"), re.MULTILINE)
    return found[1] if found else platform.machine()


def require_comparable_times(cpus: Iterable[str]) -> None:
    """Exit unless the CPUs of the stored times are of this kind, and the machine becomes idle within a minute."""
    if others := set(cpus) - {cpu_name()}:
        raise SystemExit(f"A job's times must be from one kind of CPU. Remove its timed rows from {min(others)}.")
    for _ in range(60):
        before = other_cpu_seconds()
        time.sleep(1)
        if other_cpu_seconds() - before <= MAX_OTHER_LOAD:
            return
    raise SystemExit("Timed runs need an idle machine. Repeat the command when the other work has ended.")


def other_cpu_seconds() -> float:
    """Return the machine's CPU time in user mode, without that of this process and its descendants."""
    machine = psutil.cpu_times()
    this = psutil.Process()
    own = [process.cpu_times() for process in (this, *this.children())]
    return machine.user + machine.nice - sum(times.user + times.children_user for times in own)
