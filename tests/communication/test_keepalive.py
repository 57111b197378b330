"""Keepalive reaches a job's connections, and leaves all other descriptors as they are."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Iterator
from unittest import mock

import pytest
import torch.distributed as dist

from decent_opt.communication import keepalive
from decent_opt.communication.watchdog import cancel_alarm

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

OWN = "127.0.0.1"
PEER = "127.0.0.2"
STRANGER = "127.0.0.3"


@pytest.fixture(autouse=True)
def stop_searching() -> Iterator[None]:
    yield
    cancel_alarm(keepalive._KEY)


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server((PEER, 0)) as server:
        yield server


@pytest.fixture
def client(server: socket.socket) -> Iterator[socket.socket]:
    with socket.create_connection(server.getsockname()) as client:
        yield client


def join(*hosts: dict[str, int]) -> dist.Store:
    """Join a job as each of these hosts in turn."""
    store = dist.HashStore()
    for ports in hosts:
        with mock.patch.object(keepalive, "_own_ports", return_value=ports):
            keepalive.keep_connections_alive(store)
    return store


def has_keepalive(connection: socket.socket) -> bool:
    return bool(connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))


def test_probes_to_a_peer_outlast_an_outage(client: socket.socket) -> None:
    join({PEER: 1}, {OWN: 1})
    options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
    idle, interval, count = (client.getsockopt(socket.IPPROTO_TCP, option) for option in options)
    assert has_keepalive(client)
    assert idle == interval == 15
    assert interval * count > 1800


@pytest.mark.parametrize(
    "hosts",
    [({STRANGER: 1}, {OWN: 1}), ({PEER: 2**16}, {OWN: 1}), ({PEER: 1}, {OWN: 2**16}), ({OWN: 1, PEER: 1},)],
    ids=["other host", "service on a peer", "own service", "same host"],
)
def test_unrelated_connection_is_not_even_duplicated(client: socket.socket, hosts: tuple[dict[str, int], ...]) -> None:
    with mock.patch.object(os, "dup", side_effect=AssertionError):
        join(*hosts)
    assert not has_keepalive(client)


def test_existing_keepalive_is_unchanged(client: socket.socket) -> None:
    client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)
    join({PEER: 1}, {OWN: 1})
    assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 3


def test_descriptors_stay_open_and_blocking(client: socket.socket) -> None:
    with mock.patch.object(os, "close", wraps=os.close) as close:
        socket.setdefaulttimeout(5)
        try:
            join({PEER: 1}, {OWN: 1})
        finally:
            socket.setdefaulttimeout(None)
    assert os.get_blocking(client.fileno())
    close.assert_called_once()  # the duplicate


def test_reused_descriptor_is_unchanged(client: socket.socket) -> None:
    with socket.socket() as other, mock.patch.object(os, "dup", return_value=os.dup(other.fileno())) as dup:
        join({PEER: 1}, {OWN: 1})
        dup.assert_called_once_with(client.fileno())
        assert not has_keepalive(other)


@pytest.mark.timeout(30)
def test_later_connection_gets_keepalive(server: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "INTERVAL", 1)
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    join({PEER: 1}, {OWN: 1})
    with socket.create_connection(server.getsockname()) as client:
        while not has_keepalive(client):
            time.sleep(0.05)


def test_repeated_calls_do_not_grow_the_store() -> None:
    store = join(*[{PEER: 1}, {OWN: 1}] * 3)
    assert len(store.get(keepalive._KEY).splitlines()) == 2


def test_silence_of_a_connection_is_read_from_the_kernel(client: socket.socket, server: socket.socket) -> None:
    with mock.patch.object(keepalive, "report_silence") as report:
        time.sleep(0.3)
        join({PEER: 1}, {OWN: 1})
        ((_, seconds),) = report.call_args.args[0].items()
        assert 0.25 < seconds < 30
        server.accept()[0].close()
        client.recv(1)
        join({PEER: 1}, {OWN: 1})
        report.assert_called_with({})  # A host that has closed its connections has left, and is not lost.
