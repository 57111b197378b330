"""Run ranks in a default process group with a given backend."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist
from emulated_gpu.activation import is_active
from torch.distributed.device_mesh import init_device_mesh

from decent_opt.cli.doctor.gpu_ranks import shared_gpu_variables
from decent_opt.testing import RankPool

RunWith = Callable[..., list[Any]]


@pytest.fixture(scope="module")
def own_ranks() -> Iterator[RankPool]:
    """Yield a pool of ranks whose default process group each test reinitializes."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


@pytest.fixture
def run_with(own_ranks: RankPool, tmp_path: Path) -> RunWith:
    """Return `run(backend, function, size, *args)`, which calls `function(rank, *args)` in a new world, once."""
    return partial(run_in_new_world, own_ranks, str(tmp_path / "store"))


def share_gpu(rank: int) -> None:
    """Let this rank use NCCL on the same GPU as the others. Call it before the process's first NCCL group."""
    os.environ.update(shared_gpu_variables(rank))
    os.environ["LOCAL_RANK"] = "0"  # Device meshes and DeepSpeed select this device.


def two_hosts() -> tuple[int, int]:
    """Return two ranks per host, or one if all share a GPU, because the Trainer needs a device per local rank."""
    has_device_per_rank = is_active() and "CUDA_VISIBLE_DEVICES" not in os.environ
    return (2, 2) if has_device_per_rank else (1, 1)


def start(rank: int, size: int, backend: str, store: str) -> None:
    """Replace the default process group. With "default" and "device mesh", torch chooses the backend."""
    share_gpu(rank)
    dist.destroy_process_group()
    name = None if backend in ("default", "device mesh") else backend
    dist.init_process_group(name, store=dist.FileStore(store, size), rank=rank, world_size=size)
    if backend == "device mesh":
        init_device_mesh("cuda", (size,))


def run_in_new_world(
    pool: RankPool, store: str, backend: str, function: Callable[..., Any], size: int, *args: Any
) -> list[Any]:
    return pool.run(_start_and_call, size, (size, backend, store, function, *args))


def _start_and_call(rank: int, size: int, backend: str, store: str, function: Callable[..., Any], *args: Any) -> Any:
    start(rank, size, backend, store)
    return function(rank, *args)
