"""Supply torchrun's environment variables to processes that srun has launched directly.

A task is a rank, and gets the variables at once, unless the environment says otherwise. In particular, a node's only
task may start a rank for each of several GPUs, as many scripts do unless they find LOCAL_RANK. Such a task gets the
variables only when a framework looks for them to connect.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from decent_opt._patching import on_revert, once, patch
from decent_opt.errors import ConfigError
from decent_opt.launcher.callers import asking_module
from decent_opt.monitoring.activity import ENABLED
from decent_opt.monitoring.announcements import say_once

# The job ID selects MASTER_PORT from this range, so that jobs sharing a host are unlikely to collide.
FIRST_PORT = 20_000
PORTS = 10_000

_ADDRESS = ("MASTER_ADDR", "MASTER_PORT")
# The ranks of mpirun inherit Slurm's variables from its daemons, which srun has started.
_MPI_SIZES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
_NUMBERING = {"RANK": "RANK"} | dict.fromkeys(["WORLD_SIZE", *_MPI_SIZES], "WORLD_SIZE")
# These modules look the variables up only to connect, and fail without them.
_CONNECTING = frozenset(
    {
        "deepspeed.comm.comm",
        "deepspeed.runtime.engine",
        "torch.distributed.distributed_c10d",
        "torch.distributed.rendezvous",
    }
)
# These connect if they find the variables. Otherwise each task trains alone.
_DETECTING = frozenset(
    {"accelerate.state", "decent_opt.recipes.support.workers", "transformers.distributed.configuration_utils"}
)
# Their other modules test for the variables all the time, mostly for logging.
_FRAMEWORKS = frozenset({"accelerate", "decent_opt", "deepspeed", "megatron", "torch", "transformers"})
_REMEDY = "If each task is meant to be a rank, start one task per GPU, or launch with torchrun."


@dataclass
class _Task:
    offered: dict[str, str] = field(default_factory=dict)  # The variables that this process gets on demand.
    missed: dict[str, str] = field(default_factory=dict)  # Those that the script has tested for, with its module.
    relies_on_us: bool = False


_task = _Task()


@once
def offer_variables() -> None:
    """Make torchrun's variables available in a Slurm task, at once or on demand."""
    variables = variables_of_torchrun(os.environ)
    if variables.keys() <= os.environ.keys() or _may_start_ranks():
        return
    _task.offered.update(variables)
    on_revert(_task.offered.clear)
    if _may_be_rank() and not _has_spare_gpus():
        _supply(*variables)
        return
    # The nodes need a common address, whoever their ranks are. But the step may lack the node on which mpirun runs.
    is_of_mpirun = any(name in os.environ for name in _MPI_SIZES) and not _may_be_rank()
    if variables["WORLD_SIZE"] != "1" and not is_of_mpirun:
        _supply(*_ADDRESS)
    original = type(os.environ).__getitem__

    def getitem(self: Any, name: str) -> str:
        if name in variables and not torch.compiler.is_compiling() and name not in list(self):
            _on_missing(name, asking_module(sys._getframe(1)))
        return original(self, name)

    patch("os.environ.__class__", __getitem__=getitem)


def complete_variables() -> None:
    """Set the variables that a task lacks after `init_process_group`, if the group shows that tasks are ranks."""
    if not (_task.offered and _may_be_rank()):
        return
    if _task.relies_on_us:
        _supply(*_task.offered)
    else:  # The script has connected by itself. Our caches still need to know how many ranks share the host's memory.
        os.environ.setdefault("LOCAL_WORLD_SIZE", _task.offered["LOCAL_WORLD_SIZE"])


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
        "LOCAL_WORLD_SIZE": _tasks_per_host(srun["SLURM_STEP_TASKS_PER_NODE"])[int(srun["SLURM_NODEID"])],
        "MASTER_ADDR": _first_host(hosts),
        # The port is the same on all hosts but depends on the job, because two jobs may share a host.
        "MASTER_PORT": str(FIRST_PORT + int(srun["SLURM_JOB_ID"]) % PORTS),
    }


def _on_missing(name: str, module: str) -> None:
    """Supply a variable if the module that is looking it up connects the ranks."""
    is_connecting = module in _CONNECTING or (module in _DETECTING and _should_connect())
    if is_connecting and name in _ADDRESS:  # The address also serves ranks that the task has started.
        _supply(*_ADDRESS)
    elif not _may_be_rank():
        return
    elif is_connecting:
        for stale in ("RANK", "WORLD_SIZE"):  # The usual defaults of the others suit a node's only task.
            if stale in _task.missed and stale not in list(os.environ) and not dist.is_initialized():
                raise ConfigError(
                    f"{stale} must be set before {_task.missed[stale]} reads it, or all tasks may act as rank 0 of 1. "
                    f"It was not, because this node has one task for {_gpus_on_node()} GPUs. {_REMEDY}"
                )
        _supply(*_task.offered)
    elif module.partition(".")[0] not in _FRAMEWORKS and _task.offered["WORLD_SIZE"] != "1":
        _task.missed[name] = module
        reason = f"this node's only task may start a rank for each of its {_gpus_on_node()} GPUs"
        _tell(f"{module} tests for {name}, which is not set, because {reason}. {_REMEDY}", "slurm test")


def _supply(*names: str) -> None:
    """Set those of the variables that are missing, and say so."""
    missing = {name: _task.offered[name] for name in names if name not in os.environ}
    if not missing:
        return
    os.environ.update(missing)
    _task.relies_on_us = True
    sentence = f"set {', '.join(missing)} from Slurm's variables."
    if "LOCAL_RANK" in missing and _has_spare_gpus():
        sentence += f" This node has one rank for {_gpus_on_node()} GPUs. To use them all, start one task per GPU."
    _tell(sentence)


def _tell(sentence: str, key: str | None = None) -> None:
    if os.environ.get("SLURM_PROCID") == "0" and multiprocessing.parent_process() is None:
        say_once(sentence, key)


def _may_be_rank() -> bool:
    """Return whether all that is known about this process's rank agrees with Slurm's numbering of the tasks."""
    known = dict(os.environ)
    if dist.is_initialized():
        known.update(RANK=str(dist.get_rank()), WORLD_SIZE=str(dist.get_world_size()))
    return all(known[name] == _task.offered[meaning] for name, meaning in _NUMBERING.items() if name in known)


def _should_connect() -> bool:
    """Return whether a framework that could also train alone should treat this process as a rank."""
    # Without LOCAL_RANK, the Trainer uses all GPUs of a single task, through DataParallel.
    is_alone = _task.offered["WORLD_SIZE"] == "1" and _has_spare_gpus()
    return not is_alone and multiprocessing.parent_process() is None


def _has_spare_gpus() -> bool:
    """Return whether the step has one task per node, and this node has several GPUs."""
    return set(_tasks_per_host(os.environ.get("SLURM_STEP_TASKS_PER_NODE", ""))) == {"1"} and _gpus_on_node() > 1


def _gpus_on_node() -> int:
    """Count the step's GPUs on this node without CUDA, because the script may still select devices or fork."""
    if count := os.environ.get("SLURM_GPUS_ON_NODE"):
        return int(count)
    for name in ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"):
        if name in os.environ:
            return len(os.environ[name].replace(",", " ").split())
    return len(list(Path("/dev").glob("nvidia[0-9]*")))  # Slurm does not manage this cluster's GPUs.


def _may_start_ranks() -> bool:
    """Return whether Slurm's only task is an interactive shell, or may be a notebook server or a Ray node.

    Its processes must not all become rank 0 of 1. With LOCAL_RANK, Lightning would wait for ranks that nobody starts.
    """
    return os.environ.get("SLURM_STEP_NUM_TASKS") == "1" and ("SLURM_PTY_PORT" in os.environ or ENABLED in os.environ)


def _first_host(hosts: str) -> str:
    """Return the first host of a Slurm node list, for example `rack1-gpu03` for `rack[1-2]-gpu[03-07,11],login`."""
    return re.sub(r"\[([^,\]-]+)[^\]]*\]", r"\1", hosts).partition(",")[0]


def _tasks_per_host(tasks: str) -> list[str]:
    """Return the number of tasks on each host from a Slurm task list, in which `4(x2),3` means 4, 4 and 3."""
    counts: list[str] = []
    for number, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", tasks):
        counts += [number] * int(times or 1)
    return counts
