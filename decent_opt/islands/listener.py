"""Listen for other islands and connect to them. Failures raise a clear error within seconds."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address

from decent_opt.errors import ConfigError
from decent_opt.islands.link import Link, Refused, handshake
from decent_opt.islands.secret import read_secret

PATIENCE = 5.0  # seconds for the handshake
_STRANGERS = 16  # maximum number of concurrent unauthenticated connections


def read_address(text: str) -> tuple[str, int]:
    """Parse an address into its host and port.

    Raises:
        ConfigError: If the address is invalid.
    """
    host, _, port = text.rpartition(":") if isinstance(text, str) else ("", "", "")
    host = host.strip("[]")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ConfigError(f'meet must be the "host:port" of any island of the run, got {text!r}')
    if host in ("0.0.0.0", "::"):
        raise ConfigError(f"meet must be an address at which the other machines can reach this one, got {text!r}")
    return host, int(port)


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"


def check_own(address: str) -> None:
    """Raise `ConfigError` if a host name resolves to a loopback address here, as a machine's own name often does."""
    host, _ = read_address(address)
    with suppress(OSError):
        if not _is_loopback(host) and _is_loopback(found := socket.gethostbyname(host)):
            raise ConfigError(
                f"meet must be an address at which the other machines can reach this one, got {host}, which resolves "
                f"to the loopback address {found} here"
            )


def open_link(address: str, patience: float = PATIENCE) -> Link | None:
    """Connect to the island at an address, or return None if the connection is refused.

    Raises:
        ConfigError: If the address is unreachable, or the peer is not an island of this run.
    """
    try:
        return _connect(address, patience)
    except _Reset:
        # A listener that closes resets the connections that it has not accepted yet, as when its island moves to
        # another partition. A second call finds the address either free or served by the new listener.
        return _connect(address, patience)


class _Reset(ConfigError):
    """The peer reset the connection before the handshake was complete."""


def _connect(address: str, patience: float) -> Link | None:
    host, port = read_address(address)
    secret = read_secret()
    try:
        connection = socket.create_connection((host, port), timeout=patience)
    except ConnectionRefusedError:
        return None
    except OSError as error:
        kind = _Reset if isinstance(error, ConnectionError) else ConfigError
        raise kind(f"{address} cannot be reached: {error}") from None
    connection.settimeout(patience)
    try:
        return Link(connection, handshake(connection, secret, calls=True))
    except (Refused, OSError) as error:
        connection.close()
        why = str(error) if isinstance(error, Refused) else "the peer did not complete the island handshake"
        kind = _Reset if isinstance(error, ConnectionError) else ConfigError
        raise kind(f"Cannot connect to {address}: {why}") from None


def own_address(link: Link) -> str:
    """Return this machine's address on a link."""
    host = str(link.connection.getsockname()[0])
    return f"[{host}]" if ":" in host else host


class Listener:
    """Accepts incoming connections and performs their handshakes.

    Args:
        host, port: The address to listen at. Port 0 selects any free port.
        enter: Called with each link after the handshake, in a separate thread.

    Raises:
        OSError: If the address does not belong to this machine or is in use.
    """

    def __init__(self, host: str, port: int, enter: Callable[[Link], object]) -> None:
        self._secret = read_secret()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket, self._enter = socket.create_server((host, port), family=family, backlog=64), enter
        self._closed = False
        self._strangers = threading.BoundedSemaphore(_STRANGERS)
        self.address = f"[{host}]:{self._port}" if ":" in host else f"{host}:{self._port}"
        threading.Thread(target=self._welcome_all, name="decent_opt listener", daemon=True).start()

    @property
    def _port(self) -> int:
        return int(self._socket.getsockname()[1])

    def close(self) -> None:
        """Stop listening."""
        self._closed = True
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _welcome_all(self) -> None:
        while not self._closed:
            try:
                connection, _ = self._socket.accept()
            except OSError:  # closed, or the process has too many open files
                time.sleep(0.1)
                continue
            self._strangers.acquire()
            threading.Thread(target=self._welcome, args=(connection,), daemon=True).start()

    def _welcome(self, connection: socket.socket) -> None:
        try:
            connection.settimeout(PATIENCE)
            link = Link(connection, handshake(connection, self._secret, calls=False))
        except (Refused, OSError):
            connection.close()
            return
        finally:
            self._strangers.release()
        self._enter(link)
