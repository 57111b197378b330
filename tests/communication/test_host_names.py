"""`host_groups()` detects hosts by name, including with round-robin rank placement."""

from __future__ import annotations

import os
import socket
from unittest import mock

import pytest
import torch.distributed as dist

from decent_opt.communication import host_groups
from decent_opt.communication.hosts import _warn_of_one_host, logger
from decent_opt.testing import RankPool


def groups(rank: int, names: str) -> tuple[list[int], list[int]]:
    with mock.patch.object(socket, "gethostname", return_value=names[rank]):
        hosts = host_groups()
    return dist.get_process_group_ranks(hosts.intra_node), dist.get_process_group_ranks(hosts.inter_node)


def test_hosts_are_found_by_name(ranks: RankPool) -> None:
    assert ranks.run(groups, 4, ("abab",)) == [([0, 2], [0, 1]), ([1, 3], [0, 1]), ([0, 2], [2, 3]), ([1, 3], [2, 3])]


def groups_by_node(rank: int, variable: str) -> list[int]:
    with mock.patch.dict(os.environ):
        os.environ.pop("GROUP_RANK", None)
        os.environ[variable] = str(rank // 2)
        return groups(rank, "aaaa")[0]


@pytest.mark.parametrize("variable", ["GROUP_RANK", "NODE_RANK"])
def test_the_launcher_tells_hosts_of_the_same_name_apart(ranks: RankPool, variable: str) -> None:
    assert ranks.run(groups_by_node, 4, (variable,)) == [[0, 1], [0, 1], [2, 3], [2, 3]]


def warnings_of(rank: int, names: str, size: int | None, launched: str | None) -> list[str]:
    """What is logged where `host_groups` is called twice; `launched`: the ranks of this machine, by its launcher."""
    environment = {} if launched is None else {"LOCAL_WORLD_SIZE": launched}
    _warn_of_one_host.cache_clear()
    with mock.patch.object(logger, "warning") as warning, mock.patch.dict(os.environ, environment):
        if launched is None:
            os.environ.pop("LOCAL_WORLD_SIZE", None)
        with mock.patch.object(socket, "gethostname", return_value=names[rank]):
            host_groups(size)
            host_groups(size)
    return [call.args[0] % call.args[1:] for call in warning.call_args_list]


@pytest.mark.parametrize("launched", [None, "1"])
def test_single_hostname_warns_once_on_rank_0(ranks: RankPool, launched: str | None) -> None:
    first, second = ranks.run(warnings_of, 2, ("aa", None, launched))
    assert len(first) == 1 and not second
    assert "All 2 ranks have the same host name, 'a'," in first[0] and "host_groups(GPUS_PER_HOST)" in first[0]


@pytest.mark.parametrize(
    ("names", "size", "launched"),
    [("ab", None, "1"), ("aa", 1, "1"), ("aa", 2, "1"), ("aa", None, "2")],
    ids=["two hosts", "two by their size", "one that was asked for", "one machine, as the launcher says"],
)
def test_intended_layout_does_not_warn(ranks: RankPool, names: str, size: int | None, launched: str) -> None:
    assert ranks.run(warnings_of, 2, (names, size, launched)) == [[], []]
