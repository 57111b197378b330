"""Who this process is among the workers that torchrun has started, and on which device."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist

from decent_opt.errors import ConfigError

LET_GO = 0.3  # seconds; without, one end in four failed on two cores with ten busy processes


def world() -> tuple[int, int]:
    """(rank, number of workers); (0, 1) without torch.distributed."""
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)


def shards_of(wanted: int) -> int:
    """How many parts the data is cut into: what is wanted, or one per worker for 0.

    Raises:
        ConfigError: there are more workers than parts; on all of them, not only on those that get none.
    """
    workers = world()[1]
    if 0 < wanted < workers:
        raise ConfigError(f"--shards must be 0 or at least the number of workers ({workers}), got {wanted}.")
    return wanted or workers


def device_of(wanted: str = "auto") -> torch.device:
    """The device of this rank: "cuda", "cpu", or "auto" for CUDA where there is a device."""
    if wanted == "cuda" or (wanted == "auto" and torch.cuda.is_available()):
        return torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
    return torch.device("cpu")


@contextmanager
def leave_together() -> Iterator[None]:
    """Around a whole run: a process group that is made in the block ends with it, when all workers are there.

    Whoever leaves early does harm. A launcher ends the others as soon as one ends badly, also the one that still saves.
    And Python aborts if it ends while a thread of gloo holds a tensor of the last all-reduce
    (github.com/pytorch/pytorch/issues/190489). It needs Python's lock and a moment of the processor to let go.

    Once a process where Accelerate makes the group: it does not start another one.
    """
    made_outside = dist.is_initialized()
    yield
    if dist.is_initialized() and not made_outside:  # not after a failure: NCCL would wait for what others still send
        dist.barrier()
        dist.destroy_process_group()
        time.sleep(LET_GO)


@contextmanager
def process_group(device: torch.device) -> Iterator[None]:
    """Inside the block the workers of torchrun have a process group; without torchrun there is none."""
    if device.type == "cuda":
        torch.cuda.set_device(device)
    with leave_together():
        if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not dist.is_initialized():
            # While one worker fetches a model for all, the others wait; NCCL would give up after 10 minutes.
            dist.init_process_group("nccl" if device.type == "cuda" else "gloo", timeout=timedelta(hours=1))
        yield


@contextmanager
def one_first() -> Iterator[None]:
    """One worker of each machine goes through the block before the others: it fills the caches for them. Collective.

    Raises:
        ConfigError: on all workers if the block fails on one: a file may be missing on one machine alone.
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
    if first:
        dist.barrier()
    reasons: list[str | None] = [None] * dist.get_world_size()
    dist.all_gather_object(reasons, str(failure) if failure else None)
    if failure is not None:
        raise failure
    for rank, reason in enumerate(reasons):
        if reason is not None:
            raise ConfigError(f"rank {rank} failed: {reason}")
