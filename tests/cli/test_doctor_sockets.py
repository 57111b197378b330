"""The doctor suggests NCCL's socket threads for a fast interface without RDMA."""

import pytest

from decent_opt.cli.doctor import host_checks


@pytest.mark.parametrize(
    ("selected", "has_rdma", "threads", "is_advised"),
    [
        (["fast"], False, "", True),
        ([], False, "", False),
        (["virtual"], False, "", False),
        (["fast"], True, "", False),
        (["fast"], False, "2", False),
    ],
)
def test_socket_threads_are_advised_from_25_gbit(monkeypatch, selected, has_rdma, threads, is_advised):
    monkeypatch.setattr(host_checks, "interface_speeds", lambda: {"slow": 10_000, "fast": 25_000})
    monkeypatch.setattr(host_checks, "gloo_interface", lambda: "slow")
    monkeypatch.setattr(host_checks, "nccl_interfaces", lambda: selected)
    monkeypatch.setattr(host_checks, "nccl_may_use_rdma", lambda: has_rdma)
    monkeypatch.setenv("NCCL_SOCKET_NTHREADS", threads)
    assert ("25 Gbit/s. Set NCCL_SOCKET_NTHREADS=4" in host_checks.socket_advice()) == is_advised
