"""Enable TCP keepalive on a job's connections between hosts, so that firewalls do not forget the idle ones.

Compression leaves the framework's own connections idle between checkpoints. gloo, NCCL and torch's store do not expose
their sockets, so these are found among the process's descriptors. A connection belongs to the job if it leads to the
store's port, or if it joins two of the job's hosts at ports that their kernels chose, unlike that of a database.
NCCL connects on first use, so a thread repeats the search. The kernel sends the probes. This needs Linux's /proc.

Each search also asks the kernel how long these connections have been silent, and passes that to `lost_hosts.py`.
"""

from __future__ import annotations

import json
import os
import re
import socket
import struct
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address
from pathlib import Path

import torch.distributed as dist

from decent_opt.communication.hosts import host_name
from decent_opt.communication.lost_hosts import report_silence
from decent_opt.communication.watchdog import set_alarm

INTERVAL = 15  # seconds between searches, and between the probes of an idle connection
PROBES = 127  # Linux's maximum. An idle connection outlasts an outage of half an hour, twice as long as a busy one.
_KEY = "decent_opt/hosts"
# From Linux's tcp_info: the state, unanswered retransmissions and probes, milliseconds since the last ACK, and the
# shortest round trip in microseconds.
_TCP_INFO = struct.Struct("=BxBB52xI88xi")
_ESTABLISHED = 1


def keep_connections_alive(store: dist.Store) -> float:
    """Protect the present and future connections to the store, and to the hosts that have called this so far.

    Nobody waits. Call it again once the other ranks have arrived, so that this rank notices if it loses their hosts.
    Returns the seconds of a round trip to the farthest host that is connected, or 0. The load does not change them.
    """
    try:
        own = _own_ports()
    except OSError:
        return 0.0
    line = json.dumps([host_name(), own], sort_keys=True)
    lines = store.compare_set(_KEY, "", line).decode().splitlines()
    if line not in lines:
        store.append(_KEY, f"\n{line}")  # type: ignore[attr-defined]
        lines = store.get(_KEY).decode().splitlines()
    hosts = [json.loads(text) for text in lines]
    peers = {address: port for _, ports in hosts for address, port in ports.items() if address not in own}
    names = {address: name for name, ports in hosts for address in ports}
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return _Job(own, peers, names, getattr(store, "port", None)).search()


@dataclass(frozen=True)
class _Job:
    """The endpoints of a job. `own` and `peers` map each address to the lowest port that its kernel chooses."""

    own: dict[str, int]
    peers: dict[str, int]
    names: dict[str, str]  # of the hosts, by address
    store_port: int | None

    def search(self) -> float:
        """Protect new connections, report silent hosts, schedule the next search, and return the longest round trip."""
        if self.peers and dist.is_initialized():
            set_alarm(_KEY, INTERVAL, self.search)
        silences: dict[str, float] = {}
        longest = 0.0
        with suppress(OSError):
            for descriptor in map(int, os.listdir("/proc/self/fd")):
                with suppress(OSError):  # It is not a connected socket, or was just closed.
                    connection = _BorrowedSocket(descriptor)
                    if (address := self._peer_of(connection)) is not None:
                        self._protect(descriptor)
                        seconds, round_trip = _times(connection)
                        longest = max(longest, round_trip)
                        if seconds is not None:
                            host = self.names.get(address, f"the rendezvous host {address}")
                            silences[host] = min(seconds, silences.get(host, seconds))
        report_silence(silences)
        return longest

    def _protect(self, descriptor: int) -> None:
        if not self._needs_keepalive(_BorrowedSocket(descriptor)):
            return  # Closing a duplicate of a file would release the script's locks on it.
        duplicate = os.dup(descriptor)  # The owner may close the original at any time, and its number may be reused.
        try:
            connection = _BorrowedSocket(duplicate)
            if self._needs_keepalive(connection):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, INTERVAL)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                # Set last, so that the time for which the connection has already been idle counts.
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, INTERVAL)
        finally:
            os.close(duplicate)

    def _needs_keepalive(self, connection: socket.socket) -> bool:
        has_keepalive = connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return not has_keepalive and self._peer_of(connection) is not None

    def _peer_of(self, connection: socket.socket) -> str | None:
        """Return the address of the other host, or None if this is not one of the job's connections between hosts."""
        match connection.getsockname(), connection.getpeername():
            case (str(), int(own_port), *_), (str(address), int(port), *_):
                address = address.removeprefix("::ffff:")
                if port == self.store_port:
                    return None if address in self.own else address
                if address in self.peers and port >= self.peers[address] and own_port >= min(self.own.values()):
                    return address
        return None


def _times(connection: socket.socket) -> tuple[float | None, float]:
    """Return the seconds since the peer's kernel last answered (None if unknown), and those of a round trip."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size).ljust(_TCP_INFO.size, b"\0")
    state, retransmissions, probes, milliseconds, microseconds = _TCP_INFO.unpack(info)
    seconds: float = milliseconds / 1000
    # A connection may have been idle without keepalive until now. Its first probe is then still on its way.
    is_conclusive = retransmissions > 0 or probes > 1 or seconds <= 2 * INTERVAL
    return seconds if state == _ESTABLISHED and is_conclusive else None, microseconds / 1e6


class _BorrowedSocket(socket.socket):
    """A view of a descriptor that never closes it or changes its blocking mode."""

    def __init__(self, descriptor: int) -> None:
        # With this flag, Python does not apply `socket.setdefaulttimeout` to the descriptor.
        super().__init__(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)

    def __del__(self) -> None:
        pass


def _own_ports() -> dict[str, int]:
    """Map each address of this host, since NCCL may use any, to the lowest port that the kernel chooses."""
    addresses = ["127.0.0.1", *re.findall(r"(\S+)\s+/32 host LOCAL", Path("/proc/net/fib_trie").read_text("ascii"))]
    with suppress(FileNotFoundError):  # IPv6 is disabled.
        rows = Path("/proc/net/if_inet6").read_bytes().splitlines()
        addresses += [str(IPv6Address(int(row[:32], 16))) for row in rows]
    return dict.fromkeys(addresses, int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_bytes().split()[0]))
