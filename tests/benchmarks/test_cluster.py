"""An emulated cluster removes its own namespaces, and never those of another run."""

import os
from unittest import mock

import pytest

from benchmarks.cluster import Cluster, ClusterError, shell, why_not


@pytest.fixture
def name() -> str:
    if reason := why_not():
        pytest.skip(reason)
    return f"do{os.getpid()}c"


def test_a_second_cluster_with_the_same_name_leaves_the_first_running(name: str) -> None:
    with Cluster(1, name=name) as first:
        with pytest.raises(ClusterError, match="is already running"), Cluster(2, name=name):
            pass
        assert Cluster.found(name) == first
        assert first.namespace(0) in shell("ip netns list")


def test_a_failed_start_leaves_nothing_behind(name: str) -> None:
    cluster = Cluster(1, name=name)
    failing_bridge = mock.patch.object(Cluster, "_make_bridge", side_effect=ClusterError("no bridge"))
    with failing_bridge, pytest.raises(ClusterError, match="no bridge"), cluster:
        pass
    assert name not in shell("ip netns list")
    assert not cluster.folder.exists()
