"""Give the ranks of `decent-opt doctor --gpu` their GPUs, and start them if torchrun has not.

NCCL rejects two ranks on one GPU only if they have the same host ID. With an ID each, they communicate over sockets.
"""

from __future__ import annotations

import os
import sys
import tempfile
from datetime import timedelta

import torch
import torch.distributed as dist

from decent_opt.cli.doctor.outcomes import Check, CheckFailed, Outcome, attempt, describe_failures
from decent_opt.testing import RankFailed, RankPool

LOCAL_RANKS = 4  # two emulated hosts with two ranks each, so that the collectives inside a host run too
PATIENCE = 300.0  # seconds to wait for the ranks' results, since they may first run into their own timeouts


def shared_gpu_variables(rank: int, is_one_machine: bool = True) -> dict[str, str]:
    """Return the environment in which a rank can share its GPU. NCCL reads it once, at its first use in a process."""
    # NCCL would otherwise prefer an RDMA adapter or an external interface, which may not reach their own machine.
    loopback = {"NCCL_NET": "Socket", "NCCL_SOCKET_IFNAME": "lo"} if is_one_machine else {}
    return {"NCCL_HOSTID": f"decent-opt-{rank}", **loopback}


def ranks_per_gpu() -> int:
    """Return the largest number of this host's ranks on one GPU."""
    return -(-int(os.environ.get("LOCAL_WORLD_SIZE") or 1) // max(1, torch.cuda.device_count()))


def join(init_method: str = "env://") -> None:
    """Select this rank's GPU, and initialize NCCL's process group from torchrun's variables. Collective."""
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    if ranks_per_gpu() > 1:
        os.environ.update(shared_gpu_variables(rank, is_one_machine=int(os.environ["LOCAL_WORLD_SIZE"]) == size))
    index = int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count()
    os.environ["LOCAL_RANK"] = str(index)  # DeepSpeed selects this device.
    torch.cuda.set_device(index)
    dist.init_process_group("nccl", init_method, timedelta(seconds=PATIENCE), world_size=size, rank=rank)


class LocalRanks:
    """Ranks on this machine. They are replaced after a failure, so that a crash or a hang costs only one check."""

    def __init__(self) -> None:
        self._pool = RankPool(timeout=PATIENCE)
        self._folder = tempfile.TemporaryDirectory()

    def attempt(self, check: Check) -> Outcome:
        """Run a check on all ranks, and return rank 0's outcome or the failures."""
        store = os.path.join(tempfile.mkdtemp(dir=self._folder.name), "store")  # New ranks need an unused file.
        try:
            outcomes: list[Outcome] = self._pool.run(_attempt_on_rank, LOCAL_RANKS, (check, store))
        except RankFailed as error:
            return False, describe_failures({rank: _message(report) for rank, report in error.reports.items()})
        return outcomes[0]

    def close(self) -> None:
        """Stop the ranks."""
        self._pool.close()
        self._folder.cleanup()


def _attempt_on_rank(rank: int, check: Check, store: str) -> Outcome:
    if dist.get_backend() != "nccl":  # The pool connects new ranks over gloo.
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # NCCL's log has host names, which the report must not.
        os.environ.update(LOCAL_WORLD_SIZE=str(LOCAL_RANKS), NCCL_SOCKET_IFNAME="lo")
        os.environ["GROUP_RANK"] = str(2 * rank // LOCAL_RANKS)  # Two nodes of torchrun count as two hosts.
        dist.destroy_process_group()
        join(f"file://{store}")
    passed, found = attempt(check, torch.device("cuda", torch.cuda.current_device()))
    if passed is False:  # The pool then ends the other ranks, which may be waiting in a collective.
        raise CheckFailed(found)
    return passed, found


def _message(report: str) -> str:
    """Return a rank's error without its traceback."""
    _, is_from_check, message = report.partition(f"{CheckFailed.__name__}: ")
    if is_from_check:
        return message.strip()
    return " ".join(line for line in report.splitlines() if not line.startswith((" ", "Traceback")))
