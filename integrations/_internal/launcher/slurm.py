"""Set torchrun's environment variables for processes that srun has launched directly."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from decent_opt.monitoring.activity import ENABLED

# The job ID selects MASTER_PORT from this range, so that jobs sharing a host are unlikely to collide.
FIRST_PORT = 20_000
PORTS = 10_000


def variables_of_torchrun(srun: Mapping[str, str]) -> dict[str, str]:
    """Derive RANK, WORLD_SIZE and torchrun's other variables from the environment of an srun task.

    Outside of a Slurm job step, the result is empty.
    """
    if "SLURM_STEP_NUM_TASKS" not in srun or "SLURM_PROCID" not in srun:
        return {}
    hosts = srun["SLURM_STEP_NODELIST"]
    return {
        "RANK": srun["SLURM_PROCID"],
        "WORLD_SIZE": srun["SLURM_STEP_NUM_TASKS"],
        "LOCAL_RANK": srun["SLURM_LOCALID"],
        "LOCAL_WORLD_SIZE": _tasks_on_host(srun["SLURM_STEP_TASKS_PER_NODE"], int(srun["SLURM_NODEID"])),
        "MASTER_ADDR": _first_host(hosts),
        # The port is the same on all hosts but depends on the job, because two jobs may share a host.
        "MASTER_PORT": str(FIRST_PORT + int(srun["SLURM_JOB_ID"]) % PORTS),
    }


def enter_variables() -> None:
    """Set torchrun's variables unless another launcher already has, for example when srun starts torchrun."""
    if "RANK" not in os.environ and not _may_start_ranks():
        for name, value in variables_of_torchrun(os.environ).items():
            os.environ.setdefault(name, value)


def _may_start_ranks() -> bool:
    """Return whether Slurm's only task is an interactive shell, or may be a notebook server or a Ray node.

    Its processes must not all become rank 0 of 1. With LOCAL_RANK, Lightning would wait for ranks that nobody starts.
    """
    return os.environ.get("SLURM_STEP_NUM_TASKS") == "1" and ("SLURM_PTY_PORT" in os.environ or ENABLED in os.environ)


def _first_host(hosts: str) -> str:
    """Return the first host of a Slurm node list, for example `rack1-gpu03` for `rack[1-2]-gpu[03-07,11],login`."""
    return re.sub(r"\[([^,\]-]+)[^\]]*\]", r"\1", hosts).partition(",")[0]


def _tasks_on_host(tasks: str, host: int) -> str:
    """Return the number of tasks on a host from a Slurm task list, in which `4(x2),3` means 4, 4 and 3."""
    counts: list[str] = []
    for number, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", tasks):
        counts += [number] * int(times or 1)
    return counts[host]
