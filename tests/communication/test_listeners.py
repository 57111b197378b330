"""Stores and groups of ranks on one machine listen only on loopback."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from ipaddress import ip_address
from unittest import mock

import psutil
import pytest
import torch.distributed as dist

from decent_opt.communication import RollCall, SurvivorsTransport, connect, network_interface
from decent_opt.errors import PeerLost
from decent_opt.testing import RankPool

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells which ranks share a loopback")


def listeners() -> set[tuple[str, int]]:
    return {tuple(one.laddr) for one in psutil.Process().net_connections() if one.status == psutil.CONN_LISTEN}


def are_on_loopback(addresses: set[tuple[str, int]]) -> bool:
    return bool(addresses) and all(ip_address(host).is_loopback for host, _ in addresses)


def listeners_of_rank(rank: int) -> set[tuple[str, int]]:
    return listeners()


def test_a_pool_listens_on_loopback() -> None:
    before = listeners()
    with RankPool() as pool:
        assert all(map(are_on_loopback, pool.run(listeners_of_rank, 2)))
        assert are_on_loopback(listeners() - before)


def connect_and_regroup(rank: int) -> tuple[set[tuple[str, int]], list[str | None]]:
    """Return the new listeners, and the interface that each gloo group is told to use."""
    before, interfaces = listeners(), []

    def recording(make):
        def call(*args, **kwargs):
            interfaces.append(os.environ.get(network_interface.VARIABLE))
            return make(*args, **kwargs)

        return call

    groups = dist.distributed_c10d
    with (
        mock.patch.dict(os.environ),
        mock.patch.object(groups, "_new_process_group_helper", recording(groups._new_process_group_helper)),
        mock.patch.object(dist, "ProcessGroupGloo", recording(dist.ProcessGroupGloo)),
    ):
        del os.environ[network_interface.VARIABLE]
        with closing(connect()) as transport, closing(RollCall(transport, 30.0)) as roll_call:
            _, store = roll_call.survivors(PeerLost("lost", rank=None, round=1))
            with closing(SurvivorsTransport(store, rank, 2, 30.0)) as survivors:
                opened = listeners() - before
                survivors.gather(None)
    return opened, interfaces


def test_groups_and_the_roll_call_of_one_machine_listen_on_loopback(ranks: RankPool) -> None:
    for opened, interfaces in ranks.run(connect_and_regroup, 2):
        assert are_on_loopback(opened)
        assert interfaces == ["lo", "lo"]


@pytest.mark.parametrize(("identities", "is_shared"), [(["a", "a"], True), (["a", "b"], False), (["", ""], False)])
def test_only_ranks_that_are_known_to_share_a_loopback_use_it(identities: list[str], is_shared: bool) -> None:
    assert network_interface.share_loopback(identities) == is_shared
