"""Gloo gets a reachable network interface when the hostname resolves to loopback."""

from __future__ import annotations

import os
import socket
import sys
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch.distributed as dist

from decent_opt.cli.doctor import host_checks
from decent_opt.communication import network_interface
from decent_opt.launcher import activation, start

# Two interfaces of a cluster's host: eth0 leads everywhere, ib0 to 10.1.0.0/16.
ROUTES = """Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT
eth0\t00000000\t0100A8C0\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth0\t0000A8C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
ib0\t0000010A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
"""
ADDRESSES = {"node0": "10.1.0.4", "login": "192.168.0.9", "elsewhere": "172.16.0.1"}


@pytest.fixture(autouse=True)
def _host(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "route").write_text(ROUTES)
    monkeypatch.setattr(network_interface, "ROUTES", tmp_path / "route")
    monkeypatch.setattr(network_interface, "own_address", lambda: IPv4Address("127.0.1.1"))
    monkeypatch.setattr(socket, "gethostbyname", lambda name: ADDRESSES.get(name, name))
    monkeypatch.setattr(network_interface, "_peers", set())
    for name in (
        network_interface.NCCL_VARIABLE,
        "MASTER_ADDR",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        network_interface.VARIABLE,
    ):
        monkeypatch.delenv(name, raising=False)


def selected_interface() -> str | None:
    with network_interface.told_to_gloo():
        name = os.environ.get(network_interface.VARIABLE)
    assert network_interface.VARIABLE not in os.environ
    return name


@pytest.mark.parametrize(("master", "name"), [("node0", "ib0"), ("login", "eth0"), ("elsewhere", "eth0")])
def test_the_interface_towards_the_first_machine(monkeypatch: pytest.MonkeyPatch, master: str, name: str) -> None:
    monkeypatch.setenv("MASTER_ADDR", master)
    assert selected_interface() == name
    monkeypatch.setenv("WORLD_SIZE", "16")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    assert selected_interface() == name
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "16")
    assert selected_interface() is None


def test_the_first_machine_is_known_without_a_launcher() -> None:
    """`init_method="tcp://..."`, or a store of the program's own."""
    store = SimpleNamespace(host="node0")
    with (
        mock.patch.object(dist, "is_initialized", return_value=True),
        mock.patch.object(dist.distributed_c10d, "_get_default_store", return_value=store),
    ):
        assert selected_interface() == "ib0"
        store.host = "127.0.0.1"
        assert selected_interface() is None


def test_the_first_machine_is_reached_though_its_name_stands_for_the_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where survivors look for each other, after a loss."""
    monkeypatch.setenv("MASTER_ADDR", "node0")
    own = {"node0": "127.0.1.1", "10.1.0.5": "10.1.0.4"}
    monkeypatch.setattr(network_interface, "address_towards", own.__getitem__)
    monkeypatch.setattr(network_interface, "loopback_identity", lambda: "")
    several, one = (SimpleNamespace(gather=lambda mine, a=a: [mine, a]) for a in ("10.1.0.5", "127.0.1.1"))
    assert network_interface.reachable_address(several) == "10.1.0.4"  # type: ignore[arg-type]
    assert network_interface.reachable_address(one) == "127.0.1.1"  # type: ignore[arg-type]


def test_gloo_is_unchanged_where_it_finds_others(monkeypatch: pytest.MonkeyPatch) -> None:
    assert selected_interface() is None  # nobody speaks of other machines
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    assert selected_interface() is None
    monkeypatch.setenv("MASTER_ADDR", "node0")
    monkeypatch.setattr(network_interface, "own_address", lambda: IPv4Address("10.1.0.5"))
    assert selected_interface() is None
    monkeypatch.setattr(network_interface, "ROUTES", Path("no such file"))
    monkeypatch.setattr(network_interface, "own_address", lambda: IPv4Address("127.0.0.1"))
    assert selected_interface() is None


def test_user_setting_takes_precedence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MASTER_ADDR", "node0")
    monkeypatch.setenv(network_interface.VARIABLE, "eth0")
    with network_interface.told_to_gloo():
        assert os.environ[network_interface.VARIABLE] == "eth0"
    assert os.environ[network_interface.VARIABLE] == "eth0"


def test_doctor_names_path_and_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_checks, "own_address", lambda: IPv4Address("127.0.1.1"))
    path, found = host_checks.messages()
    assert path.value.endswith("over gloo") and found.value.endswith("GLOO_SOCKET_IFNAME=eth0") and not found.problem
    monkeypatch.setattr(host_checks, "own_address", lambda: IPv4Address("10.1.0.5"))
    assert "10.1.0.5" in host_checks.messages()[1].value
    monkeypatch.setenv(network_interface.VARIABLE, "lo,eth77")
    problem = str(host_checks.messages()[1].problem)
    assert problem.startswith("GLOO_SOCKET_IFNAME must name interfaces of this host (")
    assert problem.endswith("), got 'eth77'.")


@pytest.mark.parametrize(
    ("value", "name"),
    [
        ("ib", "ib0"),
        ("eth1", "eth10"),
        ("=eth1", "eth1"),
        ("wg,ib0:1", "ib0"),
        ("^docker,eth", "ib0"),
        ("^=docker0,eth0,eth1", "eth10"),
        ("^lo", "eth0"),  # the route decides between several
        ("=eth", None),
        ("", None),
    ],
)
def test_gloo_follows_nccl(monkeypatch: pytest.MonkeyPatch, value: str, name: str | None) -> None:
    monkeypatch.setattr(network_interface, "_running_interfaces", lambda: ["docker0", "eth0", "eth10", "eth1", "ib0"])
    monkeypatch.setattr(network_interface, "own_address", lambda: IPv4Address("192.168.0.5"))
    monkeypatch.setattr(host_checks, "own_address", network_interface.own_address)
    monkeypatch.setenv("MASTER_ADDR", "login")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", value)
    assert selected_interface() == name
    assert (name or "192.168.0.5") in host_checks.messages()[1].value
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "wg0")
    assert network_interface.missing_interface("login") is None


def test_unusable_interfaces_are_not_selected(monkeypatch: pytest.MonkeyPatch) -> None:
    ipv4 = {"lo": "127.0.0.1", "unplugged": "10.0.0.1", "ib0": "10.1.0.1", "eth0": "10.2.0.1", "eth0:1": "10.3.0.1"}
    addresses = {name: [SimpleNamespace(family=socket.AF_INET, address=address)] for name, address in ipv4.items()}
    addresses["bridged"] = [SimpleNamespace(family=socket.AF_INET6, address="fe80::1")]
    speeds = {"lo": 0, "eth0": 0, "ib0": 100_000, "unplugged": 1000, "bridged": 1000}
    stats = {name: SimpleNamespace(isup=name != "unplugged", speed=speed) for name, speed in speeds.items()}
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "^docker")
    with mock.patch.multiple("psutil", net_if_addrs=lambda: addresses, net_if_stats=lambda: stats):
        assert network_interface.nccl_interfaces() == ["ib0", "eth0"]
        assert network_interface.interface_speeds() == {"ib0": 100_000}


@pytest.mark.parametrize("master", ["localhost", "127.0.1.1"])
def test_the_first_machine_routes_towards_a_peer(monkeypatch: pytest.MonkeyPatch, master: str) -> None:
    monkeypatch.setenv("MASTER_ADDR", master)
    monkeypatch.setattr(network_interface, "address_towards", lambda other: "127.0.0.1")
    network_interface.note_peers(["127.0.0.1", "10.1.0.5"])
    assert selected_interface() == "ib0"


@pytest.mark.parametrize(("own", "name"), [({}, "ib0"), ({"GLOO_SOCKET_IFNAME": "ib1"}, "ib1")])
def test_the_interface_reaches_the_hosts_of_deepspeeds_launcher(own: dict[str, str], name: str) -> None:
    local = {"GLOO_SOCKET_IFNAME": "ib0", start.MARKER: os.devnull}
    with mock.patch.dict(os.environ, local), mock.patch.object(os, "execvp"):
        start.run_command(None, [sys.executable])
        forwarded = {key: value for key, value in os.environ.items() if key.startswith(("NCCL", "PYTHON"))}
    with mock.patch.dict(os.environ, forwarded | own, clear=True), mock.patch.object(activation, "apply_patches"):
        activation.activate()
        assert os.environ["GLOO_SOCKET_IFNAME"] == name


@pytest.mark.parametrize(
    ("backends", "gloo", "nccl", "has_rdma", "expected"),
    [
        ("cpu:gloo,cuda:gloo", "eth0", "ib", True, ["eth0"]),
        ("cpu:gloo", "lo", None, False, []),
        ("cpu:gloo", None, None, False, ["eth0", "eth1", "ib0"]),
        ("cuda:nccl", "eth0", None, False, ["eth0", "eth1", "ib0"]),
        ("cuda:nccl", None, "ib", False, ["ib0"]),
        ("cpu:gloo,cuda:nccl", "eth0", "ib", False, ["eth0", "ib0"]),
        ("cpu:gloo,cuda:nccl", "eth0", "ib", True, []),
    ],
)
def test_the_report_counts_the_interfaces_of_all_backends(monkeypatch, backends, gloo, nccl, has_rdma, expected):
    world = SimpleNamespace(is_initialized=lambda: True, get_backend_config=lambda: backends)
    monkeypatch.setattr(network_interface, "dist", world)
    monkeypatch.setattr(network_interface, "socket", None)
    monkeypatch.setattr(network_interface, "_running_interfaces", lambda: ["eth0", "eth1", "ib0"])
    monkeypatch.setattr(network_interface, "nccl_may_use_rdma", lambda: has_rdma)
    for name, value in {"GLOO_SOCKET_IFNAME": gloo, "NCCL_SOCKET_IFNAME": nccl}.items():
        if value is not None:
            monkeypatch.setenv(name, value)
    assert network_interface.counted_interfaces() == expected
