"""What a function may do on the ranks of a pool."""

from __future__ import annotations

import os
import signal

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.utils.data import DataLoader

from decent_opt.testing import RankPool


def read(rank: int) -> list[int]:
    return [int(batch.sum()) for batch in DataLoader(range(4), batch_size=2, num_workers=1)]  # type: ignore[arg-type]


@pytest.mark.long
def test_ranks_may_have_workers_that_read_their_data(ranks: RankPool) -> None:
    assert ranks.run(read, 2) == [[1, 5]] * 2


def gather_doubled(rank: int, unused_groups: int) -> list[float]:
    for _ in range(unused_groups):  # Groups are named by a counter, so these change the names in the mesh.
        dist.new_group()
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("rows", "columns"))["columns"]
    shards = DTensor.from_local(torch.tensor([float(rank)]), mesh, [Shard(0)])
    return (2 * shards).full_tensor().tolist()


def test_dtensors_do_not_use_the_groups_of_an_earlier_world(ranks: RankPool) -> None:
    for unused_groups in (2, 0):
        ranks.run(abs, 2)  # Another world size makes the pool create a new default group.
        assert ranks.run(gather_doubled, 4, (unused_groups,)) == [[0, 2], [0, 2], [4, 6], [4, 6]]


def leak_groups(rank: int) -> int:
    for _ in range(3):
        dist.new_group()
    dist.barrier()
    return os.getpid()


@pytest.mark.skipif(not os.path.isdir("/proc/self/task"), reason="counts threads in /proc")
def test_releasing_groups_ends_their_threads_and_keeps_the_ranks() -> None:
    with RankPool(patience=60) as pool:
        pids = pool.run(leak_groups, 2)
        before = len(os.listdir(f"/proc/{pids[0]}/task"))
        pool.release_groups()
        assert len(os.listdir(f"/proc/{pids[0]}/task")) <= before - 4  # at least one thread per group
        assert pool.run(leak_groups, 2) == pids


def test_releasing_groups_replaces_the_ranks_if_one_has_died() -> None:
    with RankPool(patience=60) as pool:
        pids = pool.run(leak_groups, 2)
        os.kill(pids[1], signal.SIGKILL)
        pool.release_groups()
        assert set(pool.run(leak_groups, 2)).isdisjoint(pids)
