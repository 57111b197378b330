"""Our process groups form with any backend, whichever groups their members have created before."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt import PeerLost, checkpoint
from decent_opt.algorithms.sharded.group import shard_group
from decent_opt.communication import DistributedTransport, groups, network_interface
from decent_opt.communication.two_levels import connect_two_levels
from decent_opt.config import DecentConfig
from decent_opt.errors import DecentError
from decent_opt.integrations._internal.ddp.block_routes import ThroughServer
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks, shard_ranks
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


def communicators(rank: int, folder: str) -> dict[str, int]:
    """Count the groups with the accelerator's backend that each operation creates."""

    def agree() -> None:
        with raise_on_all_ranks():
            all_gather_object(shard_ranks(1))

    model = torch.nn.Linear(2, 2)
    operations: dict[str, Callable[[], object]] = {
        "objects": agree,
        "save": lambda: checkpoint.save(folder, model=model),
        "load": lambda: checkpoint.load(folder, model=model),
        "all-reduce": lambda: connect_two_levels(None, 1, 60)[0].close(),
        "shards": lambda: shard_group(None, DecentConfig(host_size=1)),
        "different callers": lambda: DistributedTransport(cpu_only=rank == 0).close(),
    }
    counts = {}
    create = dist.distributed_c10d._new_process_group_helper
    for name, operation in operations.items():
        with mock.patch.object(dist.distributed_c10d, "_new_process_group_helper", wraps=create) as spy:
            operation()
        counts[name] = sum("far" in call.args[3] for call in spy.call_args_list)
    return counts


def test_only_groups_for_device_tensors_get_a_communicator(own_ranks: RankPool, tmp_path: Any) -> None:
    found = own_ranks.run(in_world, 2, (2, "far", str(tmp_path / "store"), communicators, str(tmp_path / "saved")))
    assert found == [{"objects": 0, "save": 0, "load": 0, "all-reduce": 1, "shards": 2, "different callers": 1}] * 2


def known_peers(rank: int) -> set[str]:
    with (
        mock.patch.object(network_interface, "address_towards", return_value=["127.0.0.1", "10.1.0.5"][rank]),
        mock.patch.object(network_interface, "_peers", set()) as peers,
    ):
        mean_of(DistributedTransport(), rank)
    return peers


def test_members_learn_the_addresses_of_other_machines(own_ranks: RankPool, tmp_path: Any) -> None:
    assert own_ranks.run(in_world, 2, (2, "gloo", str(tmp_path / "store"), known_peers)) == [{"10.1.0.5"}, set()]


@pytest.fixture
def world_of_one(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.group.WORLD
    dist.destroy_process_group()


@pytest.mark.parametrize("is_eager", [False, True])
def test_nccl_gets_few_channels_and_the_scripts_device(
    world_of_one: Any, monkeypatch: pytest.MonkeyPatch, is_eager: bool
) -> None:
    if not dist.is_nccl_available():
        nccl = SimpleNamespace(Options=lambda: SimpleNamespace(config=SimpleNamespace()))
        monkeypatch.setattr(dist, "ProcessGroupNCCL", nccl, raising=False)
    monkeypatch.setattr(dist, "ProcessGroupNCCL2", object(), raising=False)
    if not is_eager:
        monkeypatch.delattr(dist, "ProcessGroupNCCL2")
    device = torch.device("cuda", 3)
    world_of_one.bound_device_id = device
    with (
        mock.patch.object(dist, "get_backend", return_value="nccl"),
        mock.patch.object(dist.distributed_c10d, "_new_process_group_helper", autospec=True) as create,
    ):
        create.return_value = object(), None
        groups.new_group(None, 400)
        groups.new_group(None, 400, cpu_only=True)
    world_of_one.bound_device_id = None
    for_tensors, for_objects = create.call_args_list
    options = for_tensors.kwargs["backend_options"]
    assert for_tensors.args[3] == "cpu:gloo,cuda:nccl"
    assert options.config.max_ctas == 4 and options._timeout == for_tensors.kwargs["timeout"]
    assert for_tensors.kwargs["device_id"] == (device if is_eager else None)
    assert for_objects.args[3] == "gloo" and not {"backend_options", "device_id"} & for_objects.kwargs.keys()


@pytest.mark.parametrize(
    "cause",
    [
        "Cuda failure 2 'out of memory'",
        "Failed to CUDA calloc 10485760 bytes",
        "Error while creating shared memory segment /dev/shm/nccl-x",
    ],
)
def test_a_failed_nccl_allocation_is_not_blamed_on_a_peer(world_of_one: Any, cause: str) -> None:
    error = dist.DistBackendError(f"NCCL error in: ProcessGroupNCCL.cpp, unhandled error\nLast error:\n{cause}")
    with (
        closing(DistributedTransport()) as transport,
        mock.patch.object(dist, "all_reduce", side_effect=error),
        pytest.raises(DecentError, match=f"NCCL could not allocate its buffers.*: {cause}$"),
    ):
        transport.average_([torch.zeros(1)])
