"""A reserved port stays available to the server that it is meant for."""

import socket
import sys
from datetime import timedelta

import pytest
from torch.distributed import TCPStore

from tests.helpers.ports import reserve_port


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can hold a port for a server")
@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_a_reserved_port_is_not_assigned_to_other_listeners(family: socket.AddressFamily, host: str) -> None:
    try:
        socket.create_server((host, 0), family=family).close()
    except OSError:
        pytest.skip(f"this machine has no address {host}")
    reserved = {reserve_port() for _ in range(10)}
    # Linux draws from about 7,000 ports here, so about 30 listeners would get one of ten that are merely free.
    for _ in range(20_000):
        with socket.create_server((host, 0), family=family) as listener:
            assert listener.getsockname()[1] not in reserved


def test_a_reserved_port_refuses_connections_unless_a_server_listens() -> None:
    address = ("127.0.0.1", reserve_port())
    for _ in range(2):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address, timeout=30)
        with socket.create_server(address) as server, socket.create_connection(address, timeout=30) as client:
            assert client.getpeername() == server.getsockname()


@pytest.mark.parametrize("use_libuv", [True, False])
def test_a_store_can_listen_on_a_reserved_port(use_libuv: bool) -> None:
    port = reserve_port()
    timeout = timedelta(seconds=30)
    server = TCPStore("127.0.0.1", port, is_master=True, timeout=timeout, use_libuv=use_libuv)
    TCPStore("127.0.0.1", port, timeout=timeout).set("key", "value")
    assert server.get("key") == b"value"
