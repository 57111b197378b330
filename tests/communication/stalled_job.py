"""One rank of a job that stalls, with two ranks per host: `python stalled_job.py SCENARIO RANK SIZE PORT`."""

import os
import signal
import sys
import threading
import time
from functools import partial

import torch
import torch.distributed as dist

from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.communication import DistributedTransport
from decent_opt.communication.transport import send_and_receive

# A rank or store counts as frozen after a third of this time, which must exceed the pauses of a busy machine.
WARN_AFTER = 6.0
LONG_WAIT = 1.75 * WARN_AFTER  # between the first warning and the second
TIMEOUT = 120
connect = partial(DistributedTransport, None, TIMEOUT, WARN_AFTER)


def wait_for_reports() -> None:
    """Wait until the thread that reports on long waits has logged their end."""
    for thread in threading.enumerate():
        if thread.name == "decent_opt stall":
            thread.join()


def frozen(culprit: int, rank: int, size: int) -> None:
    """Each rank waits for the next one, so most wait for a rank that is not the cause."""
    transport = connect(carries="weights")
    dist.barrier()
    if rank == culprit:
        os.kill(os.getpid(), signal.SIGSTOP)
    else:
        send_and_receive(transport, {}, {(rank + 1) % size: torch.zeros(1)})
    if (rank - 1) % size != culprit:
        send_and_receive(transport, {(rank - 1) % size: torch.zeros(1)}, {})


def evaluates(rank: int, size: int) -> None:
    transport = connect()
    for _ in range(3):
        dist.barrier()
        time.sleep(LONG_WAIT * (rank == 0))
        send_and_receive(transport, {1 - rank: torch.zeros(1)}, {1 - rank: torch.zeros(1)})
        wait_for_reports()


def late(rank: int, size: int) -> None:
    time.sleep(LONG_WAIT * rank)
    connect()


def reads_gradient(rank: int, size: int) -> None:
    group = ShardGroup([[0], [1]], connect(), connect)
    time.sleep(LONG_WAIT * rank)
    group.check_collective_access()


SCENARIOS = {
    "frozen": partial(frozen, 2),
    "frozen_store": partial(frozen, 0),
    "evaluates": evaluates,
    "late": late,
    "reads_gradient": reads_gradient,
}

if __name__ == "__main__":
    rank, size, port = map(int, sys.argv[2:])
    os.environ["GROUP_RANK"] = str(rank // 2)
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=size)
    dist.barrier()
    SCENARIOS[sys.argv[1]](rank, size)
    dist.barrier()
    wait_for_reports()
    os._exit(0)
