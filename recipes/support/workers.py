"""Process group setup for the recipes: ranks, devices, and a coordinated start and shutdown."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist

from decent_opt.communication.gather import gather_in_group
from decent_opt.errors import ConfigError

LET_GO = 0.3  # seconds; without this delay, one exit in four failed on two cores with ten busy processes


def world() -> tuple[int, int]:
    """Return (rank, world size), or (0, 1) if torch.distributed is not initialized."""
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)


def shards_of(wanted: int) -> int:
    """Return the number of data shards: `wanted`, or one per worker if it is 0.

    Raises:
        ConfigError: On every worker, if there are more workers than shards.
    """
    workers = world()[1]
    if 0 < wanted < workers:
        raise ConfigError(f"--shards must be 0 or at least the number of workers ({workers}), got {wanted}.")
    return wanted or workers


def device_of(wanted: str = "auto") -> torch.device:
    """Return this rank's device. `wanted` is "cuda", "cpu", or "auto" for CUDA if it is available."""
    if wanted == "cuda" or (wanted == "auto" and torch.cuda.is_available()):
        return torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
    return torch.device("cpu")


@contextmanager
def leave_together() -> Iterator[None]:
    """Wrap a whole run. On exit, wait for all workers and destroy the process group if it was created in the block.

    A worker that exits early causes two problems. Python aborts if it exits while a gloo thread still holds a tensor of
    the last all-reduce (github.com/pytorch/pytorch/issues/190489); that thread needs the GIL and some CPU time to
    release it. And once one worker fails, the launcher terminates the others, including one that is still saving.

    If Accelerate creates the group, use this only once per process, because Accelerate does not create a second one.
    """
    made_outside = dist.is_initialized()
    yield
    if dist.is_initialized() and not made_outside:  # skipped after an error, when NCCL would wait for its peers
        dist.barrier()
        dist.destroy_process_group()
        time.sleep(LET_GO)


@contextmanager
def process_group(device: torch.device) -> Iterator[None]:
    """Initialize the process group for the block if torchrun has started more than one worker."""
    if device.type == "cuda":
        torch.cuda.set_device(device)
    with leave_together():
        if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not dist.is_initialized():
            # The other workers wait while one downloads a model, and NCCL's default timeout is only 10 minutes.
            dist.init_process_group("nccl" if device.type == "cuda" else "gloo", timeout=timedelta(hours=1))
        yield


@contextmanager
def one_first() -> Iterator[None]:
    """Run the block on local rank 0 first, so that it fills the caches for its host. All ranks must call this.

    Raises:
        ConfigError: On all other workers if the block fails on one, for example if a file is missing on one host.
    """
    if not dist.is_initialized():
        yield
        return
    first, failure = int(os.environ.get("LOCAL_RANK", "0")) == 0, None
    if not first:
        dist.barrier()
    try:
        yield
    except Exception as error:
        failure = error
    try:
        if first:
            dist.barrier()
        reasons = gather_in_group(str(failure) if failure else None)
    finally:  # After a kernel has crashed, the collectives fail too, and must not hide the cause.
        if failure is not None:
            raise failure
    for rank, reason in enumerate(reasons):
        if reason is not None:
            raise ConfigError(f"rank {rank} failed: {reason}")
