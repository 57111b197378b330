"""A long link gets several connections, which deliver what one would, and end with their transport."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from typing import Any
from unittest import mock

import psutil
import pytest
import torch
import torch.distributed as dist

from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt.communication import DistributedTransport, groups, streamed_mean
from decent_opt.communication.distributed import DistributedPending
from decent_opt.communication.transfer_sizes import connections
from decent_opt.errors import PeerLost
from decent_opt.local_steps.averages import compressed_average
from decent_opt.local_steps.averages.compressed_average import CompressedAverage, Hinted
from decent_opt.replica.collectives import average_
from decent_opt.testing import RankPool

pytestmark = pytest.mark.timeout(120)

SIZES = (0, 1, 2**16, 2**16 + 1, 5, 3_000_001, 7, 7, 7, 7)


def connect_as_hosts(round_trip: float, timeout: float = 30) -> DistributedTransport:
    """Connect ranks that take each other for hosts, of which only the last has noticed the latency."""
    is_last = dist.get_rank() == dist.get_world_size() - 1
    with (
        mock.patch.dict(os.environ, LOCAL_WORLD_SIZE="1", GLOO_SOCKET_IFNAME="lo"),
        mock.patch.object(groups, "host_name", return_value=f"host{dist.get_rank()}"),
        mock.patch.object(groups, "share_loopback", return_value=False),
        mock.patch.object(groups, "keep_connections_alive", return_value=round_trip * is_last),
    ):
        return DistributedTransport(timeout=timeout)


def message(sender: int, receiver: int, size: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(100 * size + 10 * sender + receiver)
    return torch.randint(1, 256, (size,), dtype=torch.uint8, generator=generator)


def exchange(rank: int, round: int, room: int) -> None:
    with closing(connect_as_hosts(0.1)) as transport:
        lanes = transport._lanes[:] = [mock.Mock(wraps=lane) for lane in transport._lanes]
        after, before = (rank + 1) % 3, (rank - 1) % 3
        buffers = [torch.zeros(size + room, dtype=torch.uint8) for size in SIZES]
        posted = [transport.post({after: message(rank, after, size)}, {}, round) for size in SIZES]
        posted += [transport.post({}, {before: buffer}, round) for buffer in buffers]
        traffic = [pending.wait() for pending in posted]
        assert sum(sum(one.sent.values()) for one in traffic) == sum(SIZES)
        for size, buffer in zip(SIZES, buffers, strict=True):
            assert torch.equal(buffer[:size], message(before, rank, size))
        carried = [sum(call.args[0][0].nbytes for call in lane.send.call_args_list) for lane in lanes]
        assert len(carried) == 7 and min(carried) >= (max(SIZES) // 9 if round < 0 else 1)
        transport.gather(None)


@pytest.mark.parametrize(("round", "room"), [(-1, 0), (3, 2**20)], ids=["split", "shorter than the buffer"])
def test_messages_use_all_lanes_and_arrive_in_order(ranks: RankPool, round: int, room: int) -> None:
    ranks.run(exchange, 3, (round, room))


def averages(rank: int) -> None:
    results = []
    for round_trip in (0, 0.1):
        values = torch.randn(2**20, generator=torch.Generator().manual_seed(rank))
        with closing(connect_as_hosts(round_trip)) as transport:
            results.append((CompressedAverage(transport).run_([Hinted(values, None, [])]), values))
            transport.gather(None)
    assert results[0][0] == results[1][0] and torch.equal(results[0][1], results[1][1])


def test_lanes_change_neither_an_average_nor_its_bytes(ranks: RankPool) -> None:
    ranks.run(averages, 3)


def replica(rank: int, buckets: int) -> list[torch.Tensor]:
    values = torch.randn(buckets, 2**12, generator=torch.Generator().manual_seed(rank))
    return [*values, torch.full((1,), rank, dtype=torch.float64), torch.full((3, 2), rank + 0.0).T]


def round_trips(rank: int, buckets: int, is_exact: bool) -> int:
    """Return the longest chain of exchanges in an average, of which each has started after the wait for the last."""
    depths = [0]
    create, wait = DistributedPending.__init__, DistributedPending.wait

    def create_and_count(pending: Any, *args: Any, **kwargs: Any) -> None:
        create(pending, *args, **kwargs)
        pending.depth = max(depths) + 1

    def wait_and_count(pending: Any) -> Any:
        depths.append(pending.depth)
        return wait(pending)

    tensors = replica(rank, buckets)
    with (
        closing(connect_as_hosts(0.1)) as transport,
        mock.patch.object(compressed_average, "_bucket_bytes", return_value=2**14),
        mock.patch.multiple(DistributedPending, __init__=create_and_count, wait=wait_and_count),
        mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce,
    ):
        if is_exact:
            average_(transport, tensors, 2**14, shows_progress=True)
        else:
            CompressedAverage(transport).run_([Hinted(tensor, None, []) for tensor in tensors[:buckets]])
        transport.gather(None)
    return max(depths) + all_reduce.call_count


@pytest.mark.parametrize(("is_exact", "expected"), [(False, 20), (True, 3)], ids=["compressed", "exact"])
@pytest.mark.parametrize("buckets", [3, 30])
def test_round_trips_of_an_average_are_fixed(ranks: RankPool, buckets: int, is_exact: bool, expected: int) -> None:
    assert max(ranks.run(round_trips, 3, (buckets, is_exact))) == expected


def streamed_average(rank: int) -> list[torch.Tensor]:
    """Rank 1 has diverged in one bucket, and rank 0 posts its part of a round only after the average."""
    tensors = replica(rank, 9)
    tensors[4][0] = torch.nan if rank == 1 else 0
    late = torch.full((5,), 7 * (rank == 0), dtype=torch.uint8)
    with closing(connect_as_hosts(0.1)) as transport, mock.patch.object(streamed_mean, "_WINDOW_BYTES", 2**15):
        pending = transport.post({}, {0: late} if rank == 1 else {}, 0)
        average_(transport, tensors, 2**14, shows_progress=True)
        transport.post({1: late} if rank == 0 else {}, {}, 0).wait()
        pending.wait()
        assert rank == 2 or (late == 7).all()
        transport.gather(None)
    return tensors


def test_exact_average_streams_beside_a_round(ranks: RankPool) -> None:
    first, *others = ranks.run(streamed_average, 3)
    torch.testing.assert_close(others, [first, first], rtol=0, atol=0)
    replicas = [replica(rank, 9) for rank in range(3)]
    expected = [sum(values) / 3 for values in zip(*replicas, strict=True)]
    expected[4] = (replicas[0][4] + replicas[2][4]) / 2
    expected[4][0] = 0
    torch.testing.assert_close(first, expected)


def added_sockets(rank: int) -> list[int]:
    """Return the connections that a short and a long link have added, while they are open and afterward."""

    def connections() -> set[tuple[object, object]]:
        dist.barrier()
        found = {(one.laddr, one.raddr) for one in psutil.Process().net_connections() if one.raddr}
        dist.barrier()
        return found

    before = connections()  # Those of earlier tests may be closed at any time, by the garbage collector.
    counts = []
    for round_trip in (1e-3, 0.1):
        with closing(connect_as_hosts(round_trip)):
            counts.append(len(connections() - before))
        counts.append(len(connections() - before))
    return counts


def test_only_a_long_link_gets_lanes_and_closing_ends_them(ranks: RankPool) -> None:
    assert ranks.run(added_sockets, 2) == [[1, 0, 8, 0]] * 2


def wait_on_a_lane(rank: int) -> None:
    with closing(connect_as_hosts(0.1)) as transport:
        byte = torch.zeros(1, dtype=torch.uint8)
        transport.post({1 - rank: byte}, {1 - rank: byte.clone()}, 0).wait()
        if rank == 0:
            transport.wait_up_to(0.5)
            with pytest.raises(PeerLost, match="rank 1 did not answer in round 1"):
                transport.post({}, {1: byte}, 1).wait()
        dist.barrier()


def test_a_lane_has_the_timeout_and_names_the_silent_peer(ranks: RankPool) -> None:
    ranks.run(wait_on_a_lane, 2)


def test_connections_stay_few_on_large_clusters() -> None:
    assert [connections(0.1, gpus, 2) for gpus in (1, 2, 3, 4, 8, 16)] == [8, 4, 3, 2, 1, 1]
    assert [connections(0.1, 1, hosts) for hosts in (1, 9, 17, 33, 1000)] == [1, 8, 4, 2, 1]


@pytest.mark.long
@pytest.mark.parametrize(("delay", "lanes"), [(0, 0), (10_000, 7)])
def test_the_kernel_tells_whether_a_link_is_long(delay: float, lanes: int) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    script = f"""
import psutil, socket, torch.distributed as dist
from decent_opt.communication import connect
dist.init_process_group("gloo")
transport = connect()
assert len(transport._lanes) == {lanes}
for one in psutil.Process().net_connections():
    if one.raddr and one.raddr.ip != one.laddr.ip and one.laddr.port != 29500:
        assert socket.fromfd(one.fd, one.family, one.type).getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
dist.barrier()
"""
    command = [sys.executable, "-c", script]
    with Cluster(2, delay=delay, name=f"do{os.getpid()}l") as cluster:
        hosts = [
            cluster.start(host, command, GROUP_RANK=str(host), GLOO_SOCKET_IFNAME="eth0,eth0") for host in range(2)
        ]
        assert wait_for(hosts, 100) == [0, 0]
