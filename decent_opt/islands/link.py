"""An authenticated connection between two islands. The handshake is:

    caller -> listener    magic, version, 32 random bytes a
    listener -> caller    magic, version, 32 random bytes b
    caller -> listener    HMAC(secret, "caller"   a b)
    listener -> caller    one byte: accepted or not   HMAC(secret, "listener" a b)

The secret itself is never sent. Each direction then has its own key, HMAC(secret, direction a b), and a frame is:

    length of the body, kind, view (12 bytes)    body    HMAC(key, number of the frame, header, body)

The length is checked against the limit before memory is allocated. Frames are authenticated but not encrypted.

A link's threads never call torch, because a thread that returns from torch during shutdown aborts the process.
"""

from __future__ import annotations

import hmac
import os
import queue
import socket
import struct
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

from torch import Tensor

from decent_opt.islands.secret import secret_file

_MAGIC = b"decent-opt islands\x00\x01"  # the last byte is the protocol version
_NONCE = 32
_MAC = 32
_HEADER = struct.Struct("!IIi")  # of a frame: length, kind, view
# These end a wait for a dead machine after 30 s. TCP_USER_TIMEOUT is in milliseconds, the other times in seconds.
_DEAD_AFTER = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4, "TCP_USER_TIMEOUT": 30_000}
LONGEST_JSON = 1 << 24  # bytes: a message with an entry for each parameter of a large model
# Frame kinds: a JSON message, a round's message, a collective's message, and state for a joiner.
CONTROL, ROUND, COLLECTIVE, STATE = range(4)


class Refused(Exception):
    """The peer is not an island of this run, or it sent an invalid frame."""


class Frame(NamedTuple):
    """One message."""

    kind: int
    view: int
    body: bytearray


def handshake(connection: socket.socket, secret: bytes, calls: bool) -> tuple[bytes, bytes]:
    """Prove mutual knowledge of the secret, and return the keys for sending and for receiving.

    Raises:
        Refused: If the peer is not an island, or has a different version or secret.
        OSError: If the peer does not answer in time.
    """
    mine = os.urandom(_NONCE)
    connection.sendall(_MAGIC + mine)
    hello = _receive(connection, len(_MAGIC) + _NONCE)
    if hello[: len(_MAGIC) - 1] != _MAGIC[:-1]:
        raise Refused("the peer is not a decent-opt island")
    if hello[len(_MAGIC) - 1] != _MAGIC[-1]:
        raise Refused("the peer runs another version of decent-opt. Install the same version on all machines.")
    theirs = hello[len(_MAGIC) :]
    nonces = mine + theirs if calls else theirs + mine

    def proof(what: bytes) -> bytes:
        return hmac.digest(secret, what + nonces, "sha256")

    if calls:
        connection.sendall(proof(b"caller"))
        answer = _receive(connection, 1 + _MAC)
        right = answer[:1] == b"y" and hmac.compare_digest(answer[1:], proof(b"listener"))
    else:
        right = hmac.compare_digest(_receive(connection, _MAC), proof(b"caller"))
        connection.sendall(b"y" + proof(b"listener") if right else b"n" + bytes(_MAC))
    if not right:
        raise Refused(
            "the peer has a different secret. DECENT_OPT_SECRET must be the same on all machines. An island without "
            f"it uses the text in a file on its machine, which is {secret_file()} on this one."
        )
    to_listener, to_caller = proof(b"to listener"), proof(b"to caller")
    return (to_listener, to_caller) if calls else (to_caller, to_listener)


def _receive(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (more := connection.recv(count - len(data))):
            raise Refused("the peer is not a decent-opt island")
        data += more
    return data


class Link:
    """A connection after the handshake. It sends from its own thread, and another thread calls `receive`.

    Args:
        connection: The socket, which is closed with the link.
        keys: The keys that `handshake` returned.
        most: The maximum size of a received body in bytes.

    Attributes:
        connection: The socket.
        last_byte: The `time.monotonic()` at which the last byte arrived.
    """

    def __init__(self, connection: socket.socket, keys: tuple[bytes, bytes], most: int = LONGEST_JSON) -> None:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _DEAD_AFTER.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        self.connection, (self._out, self._in), self.most = connection, keys, most
        self._received, self.last_byte, self.closed = 0, time.monotonic(), False
        self._queue: queue.SimpleQueue[tuple[bytes, memoryview, Future[None]] | None] = queue.SimpleQueue()
        threading.Thread(target=self._send_all, name="decent_opt sends", daemon=True).start()

    def send(self, kind: int, view: int, body: bytes | Tensor) -> Future[None]:
        """Queue a frame. A tensor must be uint8 in host memory, and must not change until the future is done."""
        data = memoryview(body.numpy() if isinstance(body, Tensor) else body)
        sent: Future[None] = Future()
        self._queue.put((_HEADER.pack(data.nbytes, kind, view), data, sent))
        if self.closed:
            self._fail_waiting()
        return sent

    def receive(self) -> Frame:
        """Receive the next frame.

        Raises:
            OSError, Refused: If the connection has ended, or if a frame is too long or was modified.
        """
        header = bytearray(_HEADER.size)
        self._fill(memoryview(header))
        length, kind, view = _HEADER.unpack(header)
        if length > self.most:
            raise Refused(f"a message must have at most {self.most} bytes, got {length}")
        body, code = bytearray(length), bytearray(_MAC)
        self._fill(memoryview(body))
        self._fill(memoryview(code))
        if not hmac.compare_digest(bytes(code), _code(self._in, self._received, header, body)):
            raise Refused("a message was modified in transit")
        self._received += 1
        return Frame(kind, view, body)

    def close(self) -> None:
        """Close the connection immediately, in both directions."""
        self.closed = True
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)
        self.connection.close()
        self._queue.put(None)

    def finish(self) -> None:
        """Close the sending direction once all queued frames are sent.

        With `close`, the peer could lose data that it has not read yet.
        """

        def end(_: Future[None]) -> None:
            with suppress(OSError):
                self.connection.shutdown(socket.SHUT_WR)

        self.send(CONTROL, 0, b"").add_done_callback(end)

    def _fill(self, buffer: memoryview) -> None:
        while buffer.nbytes:
            count = self.connection.recv_into(buffer)
            if not count:
                raise ConnectionError("the other side has closed the connection")
            self.last_byte, buffer = time.monotonic(), buffer[count:]

    def _send_all(self) -> None:
        number = 0
        while (item := self._queue.get()) is not None:
            header, body, sent = item
            try:
                code = _code(self._out, number, header, body)
                for part in (header, body, code):
                    self.connection.sendall(part)
                number += 1
                sent.set_result(None)
            except OSError as error:
                sent.set_exception(error)
                self.closed = True
                break
            del item, body
        self._fail_waiting()

    def _fail_waiting(self) -> None:
        with suppress(queue.Empty):
            while True:
                if (item := self._queue.get_nowait()) is not None:
                    item[2].set_exception(ConnectionError("the connection is closed"))
        self._queue.put(None)  # the loop may have consumed the sentinel of `close`, which the sending thread needs


def _code(key: bytes, number: int, header: bytes | bytearray, body: bytearray | memoryview) -> bytes:
    code = hmac.new(key, number.to_bytes(8, "big") + header, "sha256")
    code.update(body)
    return code.digest()
