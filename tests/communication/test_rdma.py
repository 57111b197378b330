"""Why NCCL would not use an RDMA adapter, on mock copies of /sys, /dev and /etc."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path
from unittest import mock

import pytest

from decent_opt.communication import rdma
from decent_opt.communication.rdma import nccl_may_use_rdma, rdma_obstacles, rdma_ports


@pytest.fixture(autouse=True)
def libraries(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> set[str]:
    """The libraries that can be loaded, on a host without any of NCCL's settings."""
    for name in [name for name in os.environ if name.startswith("NCCL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    found = {"libibverbs.so.1", "provider"}

    def get_device_list(count):
        names = [port.adapter.encode() for port in rdma_ports(tmp_path) if "provider" in found]
        count.contents.value = len(names)
        return ctypes.cast((ctypes.c_char_p * (len(names) + 1))(*names), ctypes.POINTER(ctypes.c_void_p))

    library = mock.Mock(ibv_get_device_list=get_device_list, ibv_get_device_name=mock.Mock(wraps=ctypes.string_at))
    monkeypatch.setattr(rdma, "_load", lambda name: library if name in found else None)
    return found


def add_adapter(root: Path, name: str, state: str = "4: ACTIVE", driver: str = "mlx5_core") -> None:
    adapter = root / "sys/class/infiniband" / name
    for folder in (adapter / "ports/1", adapter / "device", root / "dev/infiniband", root / "etc"):
        folder.mkdir(parents=True, exist_ok=True)
    for file, text in {"state": state, "rate": "200 Gb/sec (4X HDR)", "link_layer": "InfiniBand"}.items():
        (adapter / "ports/1" / file).write_text(f"{text}\n", "ascii")
    (adapter / "device/driver").symlink_to(root / "sys/bus/pci/drivers" / driver)
    (root / "dev/infiniband/uverbs0").touch()


def test_a_host_without_hardware_adapters_has_nothing_to_fix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NCCL_IB_DISABLE", "1")
    assert rdma_obstacles(tmp_path) == []
    add_adapter(tmp_path, "rxe0")
    assert rdma_ports(tmp_path) == rdma_obstacles(tmp_path) == []


@pytest.mark.parametrize(
    ("name", "value", "is_obstacle"),
    [
        ("NCCL_IB_DISABLE", "0", False),
        ("NCCL_IB_DISABLE", "1", True),
        ("NCCL_NET", "IB", False),
        ("NCCL_NET", "Socket", True),
        ("NCCL_IB_HCA", "mlx5", False),
        ("NCCL_IB_HCA", "=mlx5_0:1,mlx5_1:1", False),
        ("NCCL_IB_HCA", "^mlx5_1", False),
        ("NCCL_IB_HCA", "=mlx5", True),
        ("NCCL_IB_HCA", "mlx5_0:2", True),
        ("NCCL_IB_HCA", "mlx5_1", True),
        ("NCCL_IB_HCA", "^mlx5", True),
    ],
)
def test_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, value: str, is_obstacle: bool) -> None:
    add_adapter(tmp_path, "mlx5_0")
    add_adapter(tmp_path, "mlx5_1", state="1: DOWN")
    monkeypatch.setenv(name, value)
    assert [text.split()[0] for text in rdma_obstacles(tmp_path)] == [f"{name}={value}"] * is_obstacle
    assert nccl_may_use_rdma(tmp_path) != is_obstacle


def test_the_environment_overrides_the_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add_adapter(tmp_path, "mlx5_0")
    (tmp_path / "etc/nccl.conf").write_text("#NCCL_NET=Socket\nNCCL_IB_DISABLE=1\n", "ascii")
    assert rdma_obstacles(tmp_path) == [f"NCCL_IB_DISABLE=1 is set in {tmp_path}/etc/nccl.conf. Remove it."]
    monkeypatch.setenv("NCCL_IB_DISABLE", "0")
    assert rdma_obstacles(tmp_path) == []


def test_a_container_without_the_device_and_the_library(tmp_path: Path, libraries: set[str]) -> None:
    add_adapter(tmp_path, "mlx5_0")
    (tmp_path / "dev/infiniband/uverbs0").unlink()
    libraries.clear()
    assert [text.split()[0] for text in rdma_obstacles(tmp_path)] == ["/dev/infiniband", "libibverbs"]
    assert not nccl_may_use_rdma(tmp_path)


def test_libibverbs_without_a_provider(tmp_path: Path, libraries: set[str]) -> None:
    add_adapter(tmp_path, "mlx5_0")
    libraries.remove("provider")
    (text,) = rdma_obstacles(tmp_path)
    assert text.startswith("libibverbs does not list mlx5_0. Install its provider")


def test_a_port_that_is_down(tmp_path: Path) -> None:
    add_adapter(tmp_path, "mlx5_0", state="1: DOWN")
    assert list(map(str, rdma_ports(tmp_path))) == ["mlx5_0 (InfiniBand, 200 Gb/sec, down)"]
    (text,) = rdma_obstacles(tmp_path)
    assert text.startswith("No port is active")
    assert not nccl_may_use_rdma(tmp_path)


def test_efa_needs_its_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, libraries: set[str]) -> None:
    add_adapter(tmp_path, "rdmap16s27", driver="efa")
    monkeypatch.setenv("NCCL_IB_DISABLE", "1")  # It does not apply to the plugin.
    libraries.add("libnccl-net-ofi.so")
    (text,) = rdma_obstacles(tmp_path)
    assert "aws-ofi-nccl" in text
    monkeypatch.setenv("NCCL_NET_PLUGIN", "ofi")
    assert rdma_obstacles(tmp_path) == []
    libraries.add("libnccl-net.so")
    monkeypatch.setenv("NCCL_NET_PLUGIN", "none")
    assert "NCCL_NET_PLUGIN=none" in rdma_obstacles(tmp_path)[0]


@pytest.mark.parametrize(
    ("driver", "setting", "expected"),
    [
        ("mlx5_core", "NCCL_IB_DISABLE=0", True),
        ("mlx5_core", "NCCL_IB_DISABLE=1", False),
        ("efa", "NCCL_IB_DISABLE=1", True),
        ("efa", "NCCL_NET=Socket", False),
        ("efa", "NCCL_NET_PLUGIN=none", False),
    ],
)
def test_nccl_may_use_an_adapter_unless_a_variable_turns_it_off(
    tmp_path: Path, driver: str, setting: str, expected: bool
) -> None:
    assert not nccl_may_use_rdma(tmp_path)
    add_adapter(tmp_path, "adapter0", driver=driver)
    (tmp_path / "etc/nccl.conf").write_text(f"{setting}\n", "ascii")
    with mock.patch.object(rdma, "_load", side_effect=AssertionError):
        assert nccl_may_use_rdma(tmp_path) == expected
