"""Our process groups form with any backend, whichever groups their members have created before."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import Disagreement, PeerLost
from decent_opt.communication import DistributedTransport, agreement, groups, network_interface
from decent_opt.errors import DecentError
from tests.communication.late_rank import late, mean_of
from tests.gpu.backends import RunWith
from tests.gpu.backends import own_ranks as own_ranks
from tests.gpu.backends import run_with as run_with

CUDA = torch.device("cuda", 0)


def in_parts(rank: int) -> list[float]:
    """Means over ranks 0 and 2, where 0 is in one more group, and over all three, each group made twice."""
    dist.new_group([0])
    part, everybody, found = dist.new_group([0, 2]), dist.new_group([0, 1, 2]), []
    for group in (part, part, everybody, everybody):
        if rank != 1 or group is everybody:
            time.sleep(0.3 * rank)  # the addresses of a closed group would still be there
            found.append(mean_of(DistributedTransport(group, timeout=2), rank))
    return found


def test_members_of_unequal_numbers_of_groups_find_each_other(run_with: RunWith) -> None:
    assert run_with("cpu:gloo", in_parts, 3) == [[1.0] * 4, [1.0] * 2, [1.0] * 4]


def bound(rank: int) -> tuple[float, int]:
    """A mean over a part of a world that was made with `device_id`, and what was split off the world's communicator."""
    part, world = dist.new_group([0, 2]), dist.group.WORLD
    with mock.patch.object(dist.distributed_c10d, "_get_split_source", return_value=None) as split:
        world.bound_device_id = CUDA
        mean = 0.0 if rank == 1 else mean_of(DistributedTransport(part, timeout=20), rank)
        assert world.bound_device_id == CUDA
        world.bound_device_id = None
    return mean, split.call_count


def test_subgroup_does_not_involve_other_ranks(run_with: RunWith) -> None:
    """NCCL splits a communicator only with all of its ranks, and the others do not come."""
    assert run_with("gloo", bound, 3) == [(1.0, 0), (0.0, 0), (1.0, 0)]


@pytest.mark.parametrize("backend", ["gloo", "cpu:gloo"])
def test_waits_for_late_rank(run_with: RunWith, backend: str) -> None:
    assert run_with(backend, late, 2) == [(0.5, 0.5)] * 2


def missed(rank: int) -> tuple[int | None, str]:
    with mock.patch.object(groups, "PATIENCE", 0.5):
        try:
            if rank != 1:
                DistributedTransport(timeout=0.2)
        except PeerLost as error:
            return error.rank, str(error)
    return None, ""


def test_missing_rank_is_named(run_with: RunWith) -> None:
    found = run_with("cpu:gloo", missed, 3)
    for rank in (0, 2):
        assert found[rank][0] == 1
        assert found[rank][1].startswith(f"rank {rank}: rank 1 did not arrive within 0.5 s")


def connect_as_version(rank: int) -> str:
    with mock.patch.object(groups, "__version__", f"{rank + 1}.0"), pytest.raises(Disagreement) as error:
        DistributedTransport()
    return str(error.value).partition("version of decent-opt, got ")[2]


def test_every_rank_names_another_version(run_with: RunWith) -> None:
    found = run_with("gloo", connect_as_version, 2)
    assert found == ["1.0 on rank 0 and 2.0 on rank 1.", "2.0 on rank 1 and 1.0 on rank 0."]


def test_other_transports_report_another_version_before_other_differences() -> None:
    theirs = {"period": "4", "the version of decent-opt": "9.0"}
    transport: Any = SimpleNamespace(rank=0, gather=lambda own: [own, (None, theirs)])
    with pytest.raises(Disagreement, match=r"version of decent-opt .* 9\.0 on rank 1$"), agreement(transport) as own:
        own["period"] = "8"


def known_peers(rank: int) -> set[str]:
    with (
        mock.patch.object(network_interface, "address_towards", return_value=["127.0.0.1", "10.1.0.5"][rank]),
        mock.patch.object(network_interface, "_peers", set()) as peers,
    ):
        mean_of(DistributedTransport(), rank)
    return peers


def test_members_learn_the_addresses_of_other_machines(run_with: RunWith) -> None:
    assert run_with("gloo", known_peers, 2) == [{"10.1.0.5"}, set()]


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
        create.return_value = mock.Mock(), None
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
