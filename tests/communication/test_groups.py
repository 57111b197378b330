"""Our process groups form with any backend, whichever groups their members have created before."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt import PeerLost
from decent_opt.communication import DistributedTransport, groups
from decent_opt.integrations._internal.ddp.block_routes import ThroughServer
from decent_opt.testing import RankPool
from tests.gpu.backends import CUDA, accelerator, start
from tests.gpu.fake import Cuda, to_cuda


@pytest.fixture(scope="module")
def own_ranks() -> Iterator[RankPool]:
    """Yield a pool of ranks whose default process group each test reinitializes."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


def in_world(rank: int, size: int, way: str, store: str, function: Callable[..., Any], *args: Any) -> Any:
    """Call a function in a world that was started in this way."""
    with accelerator():
        start(rank, size, way, store)
        return function(rank, *args)


def mean_of(transport: DistributedTransport, value: float) -> float:
    mean = torch.tensor([float(value)])
    transport.average_([mean])
    transport.close()
    return mean.item()


def in_parts(rank: int) -> list[float]:
    """Means over ranks 0 and 2, where 0 is in one more group, and over all three, each group made twice."""
    dist.new_group([0])
    part, everybody, found = dist.new_group([0, 2]), dist.new_group([0, 1, 2]), []
    for group in (part, part, everybody, everybody):
        if rank != 1 or group is everybody:
            time.sleep(0.3 * rank)  # the addresses of a closed group would still be there
            found.append(mean_of(DistributedTransport(group, timeout=2), rank))
    if rank != 1:
        ThroughServer(part)
    return found


def test_members_of_unequal_numbers_of_groups_find_each_other(own_ranks: RankPool, tmp_path: Any) -> None:
    args = (3, "cpu:gloo", str(tmp_path / "store"), in_parts)
    assert own_ranks.run(in_world, 3, args) == [[1.0] * 4, [1.0] * 2, [1.0] * 4]


def bound(rank: int) -> tuple[float, int]:
    """A mean over a part of a world that was made with `device_id`, and what was split off the world's communicator."""
    part, world = dist.new_group([0, 2]), dist.group.WORLD
    with mock.patch.object(dist.distributed_c10d, "_get_split_source", return_value=None) as split:
        world.bound_device_id = CUDA
        mean = 0.0 if rank == 1 else mean_of(DistributedTransport(part, timeout=20), rank)
        assert world.bound_device_id == CUDA
        world.bound_device_id = None
    return mean, split.call_count


def test_subgroup_does_not_involve_other_ranks(own_ranks: RankPool, tmp_path: Any) -> None:
    """NCCL splits a communicator only with all of its ranks, and the others do not come."""
    args = (3, "gloo", str(tmp_path / "store"), bound)
    assert own_ranks.run(in_world, 3, args) == [(1.0, 0), (0.0, 0), (1.0, 0)]


def late(rank: int) -> tuple[float, float]:
    time.sleep(1.5 * rank)

    def slowly(*args: Any) -> None:
        time.sleep(1.0 * rank)
        groups.end_dropped_groups(*args)

    with mock.patch("decent_opt.communication.distributed.end_dropped_groups", slowly):
        transport = DistributedTransport(timeout=0.5)
    timeout = transport.timeout
    transport.wait_up_to(60)  # on a busy machine a rank may lag by more than half a second
    return timeout, mean_of(transport, rank)


@pytest.mark.parametrize("way", ["gloo", "cpu:gloo", "far"])
def test_waits_for_late_rank(own_ranks: RankPool, tmp_path: Any, way: str) -> None:
    assert own_ranks.run(in_world, 2, (2, way, str(tmp_path / "store"), late)) == [(0.5, 0.5)] * 2


def missed(rank: int) -> tuple[int | None, str]:
    with mock.patch.object(groups, "PATIENCE", 0.5):
        try:
            if rank != 1:
                DistributedTransport(timeout=0.2)
        except PeerLost as error:
            return error.rank, str(error)
    return None, ""


def test_missing_rank_is_named(own_ranks: RankPool, tmp_path: Any) -> None:
    found = own_ranks.run(in_world, 3, (3, "cpu:gloo", str(tmp_path / "store"), missed))
    for rank in (0, 2):
        assert found[rank][0] == 1
        assert found[rank][1].startswith(f"rank {rank}: rank 1 did not arrive within 0.5 s")


def in_both_memories(rank: int) -> list[Tensor]:
    """A mean and rank 1's values, in host memory and in the accelerator's."""
    transport, found = DistributedTransport(timeout=20), []
    for place in (Tensor.clone, to_cuda):
        mean, of_one = place(torch.tensor([float(rank)])), place(torch.tensor([float(rank)]))
        transport.average_([mean])
        transport.broadcast_([of_one], source=1)
        found += [x.inner if isinstance(x, Cuda) else x for x in (mean, of_one)]
    transport.close()
    return found


def test_cpu_tensors_work_without_cpu_backend(own_ranks: RankPool, tmp_path: Any) -> None:
    for found in own_ranks.run(in_world, 2, (2, "far", str(tmp_path / "store"), in_both_memories)):
        assert torch.cat(found).tolist() == [0.5, 1.0] * 2


def after_a_loss(rank: int) -> list[str]:
    """How a group ends when the other rank has answered, and when it has not."""
    ends = []
    for answers in (True, False):
        transport = DistributedTransport(timeout=60 if answers else 0.5)
        if answers or rank == 0:
            try:
                transport.gather(rank)
            except PeerLost:
                assert not answers
        ended = {name: mock.patch.object(dist.ProcessGroup, name) for name in ("shutdown", "abort")}
        with ended["shutdown"] as shutdown, ended["abort"] as abort:
            transport.close()
        ends.append(f"{shutdown.call_count} {abort.call_count}")
    return ends


def test_close_does_not_wait_for_lost_peer(own_ranks: RankPool, tmp_path: Any) -> None:
    """NCCL's regular end needs all ranks."""
    found = own_ranks.run(in_world, 2, (2, "far", str(tmp_path / "store"), after_a_loss))
    assert found == [["1 0", "0 1"], ["1 0", "1 0"]]
