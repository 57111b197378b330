"""Find the network interface for gloo, and the address at which other machines can reach this one.

NCCL searches for the interface that leads to the other machines. Gloo uses the address that this machine's host name
resolves to. On many clusters that is a loopback address, which other machines cannot reach.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, cast

import torch.distributed as dist

from decent_opt.communication.transport import Transport

VARIABLE = "GLOO_SOCKET_IFNAME"
ROUTES = Path("/proc/net/route")  # Linux only; elsewhere gloo keeps its default


@contextmanager
def told_to_gloo() -> Iterator[None]:
    """Make gloo groups created inside the context use an interface that reaches the other machines, if any."""
    name = missing_interface(first_machine()) if _many_machines() else None
    if name is None:
        yield
        return
    os.environ[VARIABLE] = name
    try:
        yield
    finally:
        del os.environ[VARIABLE]


def first_machine() -> str:
    """Return the name or address of the rendezvous host."""
    # MASTER_ADDR is not set if the program passes `init_method="tcp://..."` or its own store.
    store: Any = dist.distributed_c10d._get_default_store() if dist.is_initialized() else None
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return str(getattr(store, "host", os.environ.get("MASTER_ADDR", "localhost")))


def reachable_address(transport: Transport) -> str:
    """Return the address at which the transport's other ranks can reach this one. Collective."""
    own = address_towards(first_machine())
    away = [a for a in cast("list[str]", transport.gather(own)) if not IPv4Address(a).is_loopback]
    # On the rendezvous host itself, its name may resolve to a loopback address.
    return address_towards(away[0]) if away and IPv4Address(own).is_loopback else own


def address_towards(other: str) -> str:
    """Return the local address that this machine uses to reach another."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((other, 1))  # sends nothing
        return str(probe.getsockname()[0])


def missing_interface(other: str) -> str | None:
    """Return the interface that leads to another machine, or None if gloo needs no help to find it."""
    if VARIABLE in os.environ or not own_address().is_loopback:
        return None
    return interface_towards(other)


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


def _network(destination: str, mask: str) -> IPv4Network:
    """Parse a destination and a mask from the routing table, which lists them as little-endian hexadecimal."""
    address, bits = (int.from_bytes(bytes.fromhex(text), "little") for text in (destination, mask))
    return IPv4Network((address, bits.bit_count()))


def _many_machines() -> bool:
    """Return whether the job may span several machines, according to its launcher."""
    if first_machine() in ("localhost", "127.0.0.1", "::1"):
        return False
    return os.environ.get("LOCAL_WORLD_SIZE", "") != os.environ.get("WORLD_SIZE", "all")
