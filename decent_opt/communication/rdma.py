"""Find this host's RDMA adapters, and the reasons why NCCL would not use them.

NCCL falls back to TCP sockets without an error if it cannot use an adapter. It drives InfiniBand and RoCE through
libibverbs, and Amazon's EFA only through the plugin aws-ofi-nccl. Nothing here opens an adapter or sends anything, so
finding no obstacle does not prove that RDMA works.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_SOFTWARE_ADAPTERS = ("rxe", "siw")  # They emulate RDMA over the kernel's network stack.


@dataclass(frozen=True)
class Port:
    """One port of an RDMA adapter.

    Attributes:
        kind: InfiniBand, RoCE or EFA.
        state, rate: As Linux reports them, such as "ACTIVE" and "200 Gb/sec".
    """

    adapter: str
    number: str
    kind: str
    state: str
    rate: str

    def __str__(self) -> str:
        return f"{self.adapter} ({', '.join(filter(None, [self.kind, self.rate, self.state.lower()]))})"


def rdma_ports(root: Path = Path("/")) -> list[Port]:
    """Return the ports of all hardware adapters."""
    ports = []
    for folder in sorted(root.glob("sys/class/infiniband/*/ports/*")):
        adapter = folder.parents[1]
        if adapter.name.startswith(_SOFTWARE_ADAPTERS):
            continue
        kind = "RoCE" if _read(folder / "link_layer") == "Ethernet" else "InfiniBand"
        if (adapter / "device/driver").resolve().name == "efa":  # Its name varies with the udev rules.
            kind = "EFA"
        state = _read(folder / "state").rpartition(" ")[2]  # "4: ACTIVE"
        rate = _read(folder / "rate").partition(" (")[0]  # "200 Gb/sec (4X HDR)"
        ports.append(Port(adapter.name, folder.name, kind, state, rate))
    return ports


def nccl_may_use_rdma(root: Path = Path("/")) -> bool:
    """Return whether this process has an active port that no variable turns off. gloo can then be much slower.

    Unlike `rdma_obstacles`, this loads no library, so a training process can call it.
    """
    return any(not any(_obstacles(ports, root)) for ports in _ports_by_driver(root))


def nccl_selects(value: str, name: str, port: str | None = None) -> bool:
    """Return whether a list in NCCL's syntax selects an interface, or a port of an adapter."""
    excludes = value.startswith("^")
    value = value.removeprefix("^")
    is_exact = value.startswith("=")
    entries = [entry.split(":") for entry in value.removeprefix("=").split(",") if entry]
    names = tuple(first for first, *ports in entries if port is None or ports[:1] in ([], [port]))
    return (name in names if is_exact else name.startswith(names)) != excludes


def rdma_obstacles(root: Path = Path("/")) -> list[str]:
    """Return why NCCL would use none of this host's adapters, each with its remedy. Without adapters there are none."""
    by_driver = [[*_obstacles(ports, root), *_library_obstacles(ports, root)] for ports in _ports_by_driver(root)]
    return list(dict.fromkeys(text for texts in by_driver for text in texts)) if all(by_driver) else []


def _ports_by_driver(root: Path) -> list[list[Port]]:
    """Return the ports of EFA and all others, as far as there are any."""
    ports = rdma_ports(root)
    efa = [port for port in ports if port.kind == "EFA"]
    verbs = [port for port in ports if port.kind != "EFA"]
    return [own for own in (efa, verbs) if own]


def _obstacles(ports: list[Port], root: Path) -> Iterator[str]:
    """Yield the files and variables that keep NCCL from using any of these ports, which are all EFA or all not."""
    net, source = nccl_setting("NCCL_NET", root)
    if net.lower() == "socket":
        yield f"NCCL_NET={net} is set in {source}. Remove it."
    active = [port for port in ports if port.state == "ACTIVE"]
    if not active:
        yield "No port is active. Check the cable, the switch and, with InfiniBand, the subnet manager."
    if not _has_device_file(root):
        yield (
            "/dev/infiniband has no uverbs device that this process may open. Start a container with "
            "`--device /dev/infiniband --ulimit memlock=-1`, or request the RDMA resource in Kubernetes."
        )
    if ports[0].kind != "EFA":
        yield from _verbs_obstacles(active, root)
        return
    plugins, source = nccl_setting("NCCL_NET_PLUGIN", root)
    if plugins.lower() == "none":
        yield f"EFA needs a plugin, but NCCL_NET_PLUGIN={plugins} is set in {source}. Remove it."


def _verbs_obstacles(active: list[Port], root: Path) -> Iterator[str]:
    disabled, source = nccl_setting("NCCL_IB_DISABLE", root)
    if _is_nonzero(disabled):
        yield f"NCCL_IB_DISABLE={disabled} is set in {source}. Remove it."
    chosen, source = nccl_setting("NCCL_IB_HCA", root)
    if chosen and active and not any(nccl_selects(chosen, port.adapter, port.number) for port in active):
        yield f"NCCL_IB_HCA={chosen} in {source} selects no active port. Set it to {active[0].adapter}, or remove it."


def _library_obstacles(ports: list[Port], root: Path) -> Iterator[str]:
    """Yield the libraries that NCCL lacks for these ports."""
    listed = _listed_adapters()
    active = [port.adapter for port in ports if port.state == "ACTIVE"]
    if listed is None:
        yield "libibverbs is not installed. Install rdma-core, or libibverbs1 and ibverbs-providers."
    elif active and _has_device_file(root) and listed.isdisjoint(active):  # Without a device file, it lists nothing.
        yield (
            f"libibverbs does not list {active[0]}. Install its provider (ibverbs-providers on Debian and Ubuntu), "
            "and give a container this adapter's device in /dev/infiniband."
        )
    plugins, _ = nccl_setting("NCCL_NET_PLUGIN", root)
    if ports[0].kind != "EFA" or plugins.lower() == "none":
        return
    # The variable holds file names or their suffixes.
    names = [name for plugin in plugins.split(",") if plugin for name in (plugin, f"libnccl-net-{plugin}.so")]
    if not any(map(_load, [*names, "libnccl-net.so"])):
        yield (
            "EFA needs the plugin aws-ofi-nccl, which cannot be loaded. Install it, add its folder to LD_LIBRARY_PATH, "
            "and set NCCL_NET_PLUGIN=ofi if the file is named libnccl-net-ofi.so."
        )


def nccl_setting(name: str, root: Path) -> tuple[str, str]:
    """Return the value of one of NCCL's variables and where it is set. The environment overrides NCCL's files."""
    if name in os.environ:
        return os.environ[name], "the environment"
    own = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for file in (Path(own), root / "etc/nccl.conf"):
        for line in _read(file).splitlines():
            key, _, value = line.partition("=")
            if key == name:
                return value, str(file)
    return "", ""


def _is_nonzero(value: str) -> bool:
    return value.isdecimal() and int(value) != 0


def _has_device_file(root: Path) -> bool:
    return any(os.access(device, os.R_OK | os.W_OK) for device in root.glob("dev/infiniband/uverbs*"))


def _listed_adapters() -> set[str] | None:
    """Return the adapters for which libibverbs has a provider, or None if it is not installed."""
    verbs = _load("libibverbs.so.1")
    if verbs is None:
        return None
    verbs.ibv_get_device_list.restype = ctypes.POINTER(ctypes.c_void_p)
    verbs.ibv_get_device_name.restype = ctypes.c_char_p
    count = ctypes.c_int()
    devices = verbs.ibv_get_device_list(ctypes.pointer(count))
    if not devices:  # The kernel has no support for RDMA.
        return set()
    names = {os.fsdecode(verbs.ibv_get_device_name(ctypes.c_void_p(device))) for device in devices[: count.value]}
    verbs.ibv_free_device_list(devices)
    return names


def _load(library: str) -> ctypes.CDLL | None:
    for path in (library, os.path.join(sys.prefix, "lib", library)):  # conda's NCCL also searches its environment
        with suppress(OSError):
            return ctypes.CDLL(path)
    return None


def _read(file: Path) -> str:
    try:
        return file.read_text("utf-8", errors="replace").strip()
    except OSError:  # Linux refuses to give the rate of some ports that are down.
        return ""
