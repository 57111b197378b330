"""Find the network interface for gloo, and the address at which other machines can reach this one.

NCCL searches for the interface that leads to the other machines. Gloo uses the address that this machine's host name
resolves to. On many clusters that is a loopback address, which other machines cannot reach. If a job spans several
machines, our groups therefore use the first of:

1. the interfaces in GLOO_SOCKET_IFNAME;
2. an interface that NCCL_SOCKET_IFNAME selects;
3. gloo's default, unless that is a loopback address;
4. the route to the rendezvous host or, on that host itself, to a peer.

A group whose ranks are all on one machine uses the loopback interface, unless GLOO_SOCKET_IFNAME is set.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any

import psutil
import torch.distributed as dist

from decent_opt.communication.rdma import nccl_may_use_rdma, nccl_selects
from decent_opt.communication.transport import Transport

VARIABLE = "GLOO_SOCKET_IFNAME"
NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
LOOPBACK = "lo0" if sys.platform == "darwin" else "lo"
ROUTES = Path("/proc/net/route")  # Linux only; elsewhere gloo keeps its default

_peers: set[str] = set()  # Addresses of other machines. They outlast the store, which survivors may have lost.


@contextmanager
def told_to_gloo(is_local: bool = False) -> Iterator[None]:
    """Make gloo groups created inside the context use an interface that reaches the other machines, if any.

    Args:
        is_local: Whether all ranks of the groups have the same `loopback_identity`.
    """
    name = LOOPBACK if is_local else None
    if not is_local and _many_machines():
        name = missing_interface(_other_machine())
    with nullcontext() if name is None else default_variable(VARIABLE, name):
        yield


@contextmanager
def default_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable inside the context, unless the user has set it."""
    is_ours = name not in os.environ
    os.environ.setdefault(name, value)
    try:
        yield
    finally:
        if is_ours:
            del os.environ[name]


def serve_store(address: str = "127.0.0.1") -> dist.TCPStore:
    """Start a store on a free port of this address alone. By itself, `TCPStore` listens on all interfaces."""
    server = socket.create_server((address, 0))
    port = server.getsockname()[1]
    return dist.TCPStore(address, port, is_master=True, wait_for_workers=False, master_listen_fd=server.detach())


def loopback_identity() -> str:
    """Return a text that is equal only in processes that reach each other over loopback, or "" if that is unknown."""
    try:
        kernel = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
        # Virtual machines that were restored from one snapshot have the same boot ID, but not the same address.
        return f"{kernel} {os.readlink('/proc/self/ns/net')} {socket.gethostname()} {rendezvous_address()}"
    except OSError:
        return ""


def share_loopback(identities: Iterable[str]) -> bool:
    """Return whether the processes with these results of `loopback_identity` all reach each other over loopback."""
    first, *others = set(identities)
    return bool(first) and not others


def first_machine(store: Any = None) -> str:
    """Return the name or address of a store's host, by default of the rendezvous host."""
    # MASTER_ADDR is not set if the program passes `init_method="tcp://..."` or its own store.
    if store is None and dist.is_initialized():
        store = dist.distributed_c10d._get_default_store()
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return str(getattr(store, "host", os.environ.get("MASTER_ADDR", "localhost")))


def rendezvous_address() -> str:
    """Return the local address that reaches the rendezvous host, or the loopback address if IPv4 does not."""
    try:
        return address_towards(first_machine())
    except OSError:
        return "127.0.0.1"


def note_peers(addresses: Iterable[str]) -> None:
    """Record the `rendezvous_address` of other machines for `told_to_gloo`."""
    _peers.update(address for address in addresses if not IPv4Address(address).is_loopback)


def reachable_address(transport: Transport) -> str:
    """Return the address at which the transport's other ranks can reach this one. Collective."""
    if share_loopback(transport.gather(loopback_identity())):
        return "127.0.0.1"
    own = address_towards(first_machine())
    away = [a for a in transport.gather(own) if not IPv4Address(a).is_loopback]
    # On the rendezvous host itself, its name may resolve to a loopback address.
    return address_towards(away[0]) if away and IPv4Address(own).is_loopback else own


def address_towards(other: str) -> str:
    """Return the local address that this machine uses to reach another."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((other, 1))  # sends nothing
        return str(probe.getsockname()[0])


def missing_interface(other: str) -> str | None:
    """Return the interface that leads to another machine, or None if gloo needs no help to find it."""
    if VARIABLE in os.environ:
        return None
    if selected := nccl_interfaces():
        routed = interface_towards(other)
        return routed if routed in selected else selected[0]
    return interface_towards(other) if own_address().is_loopback else None


def nccl_interfaces() -> list[str]:
    """Return the interfaces that NCCL_SOCKET_IFNAME selects: by prefix, exactly after "=", or all others after "^"."""
    value = os.environ.get(NCCL_VARIABLE)
    return [name for name in _running_interfaces() if nccl_selects(value, name)] if value else []


def gloo_interface() -> str | None:
    """Return the interface that our gloo groups use in this job, if it is known."""
    with told_to_gloo():
        if VARIABLE in os.environ:
            return os.environ[VARIABLE]
    address = own_address()
    return "lo" if address.is_loopback else interface_towards(str(address))


def interface_speeds() -> dict[str, int]:
    """Return the nominal Mbit/s of each connected interface that reports it."""
    running = _running_interfaces()
    return {name: stats.speed for name, stats in psutil.net_if_stats().items() if name in running and stats.speed > 0}


def counted_interfaces() -> list[str]:
    """Return the interfaces that the job may use between hosts, or none if RDMA may bypass their counters.

    Nothing is sent, not even a DNS query. Unless variables name the interfaces of every backend, any is possible.
    """
    backends = dist.get_backend_config() if dist.is_initialized() else "unknown"  # as with Horovod
    others = {entry.rpartition(":")[2] for entry in backends.split(",")} - {"gloo"}
    try:
        if others and nccl_may_use_rdma():
            return []
        names = os.environ[VARIABLE].split(",") if VARIABLE in os.environ else []
        if others or not names:
            names += nccl_interfaces() if NCCL_VARIABLE in os.environ else _running_interfaces()
    except OSError:
        return []
    return sorted(set(names) - {"lo"})


def own_address() -> IPv4Address:
    """Return gloo's default address: the one that the host name resolves to, or else the loopback address."""
    try:
        address = socket.gethostbyname(socket.gethostname())
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.bind((address, 0))
        return IPv4Address(address)
    except OSError:
        return IPv4Address("127.0.0.1")


def interface_towards(other: str) -> str | None:
    """Return the interface of the most specific route to another machine, or None if there is no route."""
    try:
        address = IPv4Address(socket.gethostbyname(other))
        rows = [line.split() for line in ROUTES.read_text("ascii").splitlines()[1:]]
    except OSError:
        return None
    found = {_network(row[1], row[7]): row[0] for row in reversed(rows)}  # the first of equal routes wins
    fitting = [network for network in found if address in network]
    return found[max(fitting, key=lambda network: network.prefixlen)] if fitting else None


def _running_interfaces() -> list[str]:
    """Return the connected interfaces that have an IPv4 address, except the loopback, in the kernel's order."""
    connected = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
    names = []
    for name, entries in psutil.net_if_addrs().items():
        addresses = [IPv4Address(entry.address) for entry in entries if entry.family == socket.AF_INET]
        if name in connected and addresses and not any(address.is_loopback for address in addresses):
            names.append(name)
    return names


def _other_machine() -> str:
    """Return the rendezvous host, or a peer if its name leads to this machine's loopback."""
    return min(_peers) if _peers and IPv4Address(rendezvous_address()).is_loopback else first_machine()


def _network(destination: str, mask: str) -> IPv4Network:
    """Parse a destination and a mask from the routing table, which lists them as little-endian hexadecimal."""
    address, bits = (int.from_bytes(bytes.fromhex(text), "little") for text in (destination, mask))
    return IPv4Network((address, bits.bit_count()))


def _many_machines() -> bool:
    """Return whether the job may span several machines, according to its peers or its launcher."""
    if _peers:
        return True
    if first_machine() in ("localhost", "127.0.0.1", "::1"):
        return False
    return os.environ.get("LOCAL_WORLD_SIZE", "") != os.environ.get("WORLD_SIZE", "all")
