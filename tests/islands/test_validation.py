"""Invalid options, peers and frames are rejected within seconds, without disturbing the run."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
import torch
from torch import nn

from decent_opt import ConfigError
from decent_opt.integrations.ddp import decentralize
from decent_opt.islands import hand_over, link, rendezvous
from decent_opt.islands.listener import open_link
from decent_opt.islands.secret import SECRET
from decent_opt.islands.serialization import deserialize, serialize
from decent_opt.islands.state import SmallState
from tests.islands.training import PD, Worker, free_address, wait_until


@contextmanager
def answering(how: Callable[[socket.socket], object]) -> Iterator[str]:
    """A server of ours on the loopback that does this with who comes."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            with suppress(OSError):
                while True:
                    how(server.accept()[0])

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.shutdown(socket.SHUT_RDWR)
        thread.join(5)


def refuse(address: str, pattern: str, width: int = 16, **options: Any) -> None:
    model = nn.Sequential(nn.Linear(8, width), nn.BatchNorm1d(width), nn.Linear(width, 1))
    optimizer = torch.optim.AdamW(model.parameters())  # the first one of a process takes torch seconds
    began = time.monotonic()
    with pytest.raises(ConfigError, match=pattern) as error:
        decentralize(model, optimizer, meet=address, algorithm="pd", **options)
    assert time.monotonic() - began < 10
    assert "\n" not in str(error.value)


def another_secret(connection: socket.socket) -> None:
    with pytest.raises(link.Refused):
        link.handshake(connection, b"another", calls=False)
    connection.close()


open_connections: list[socket.socket] = []


@pytest.mark.parametrize(
    ("how", "pattern"),
    [
        (lambda connection: connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n" * 9), "not a decent-opt island"),
        (lambda connection: connection.close(), "island"),
        (open_connections.append, "did not complete the island handshake"),
        (another_secret, rf"the peer has a different secret\. {SECRET} must be the same"),
    ],
    ids=["http", "closes", "silent", "another secret"],
)
def test_foreign_listener_is_rejected(how: Callable[[socket.socket], object], pattern: str) -> None:
    with answering(how) as address:
        refuse(address, pattern)


def test_a_listener_that_closes_during_the_call_counts_as_absent(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def close_first(*args: Any, **kwargs: Any) -> tuple[bytes, bytes]:
            server.shutdown(socket.SHUT_RDWR)
            return link.handshake(*args, **kwargs)

        monkeypatch.setattr("decent_opt.islands.listener.handshake", close_first)
        assert open_link(f"127.0.0.1:{server.getsockname()[1]}") is None


def test_no_listener(monkeypatch: pytest.MonkeyPatch) -> None:
    def elsewhere(*_: object, **__: object) -> None:
        raise OSError("Cannot assign requested address")  # it belongs to another machine

    monkeypatch.setattr(rendezvous, "Island", elsewhere)
    refuse(free_address(), "No island is listening at 127.0.0.1:")


@pytest.mark.parametrize(
    ("address", "pattern"),
    [
        ("29700", 'meet must be the "host:port"'),
        ("127.0.0.1:port", 'meet must be the "host:port"'),
        ("127.0.0.1:70000", 'meet must be the "host:port"'),
        ("0.0.0.0:29700", "meet must be an address at which the other machines can reach"),
    ],
)
def test_addresses(address: str, pattern: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "create_connection", None)  # nothing is called
    refuse(address, pattern)


@pytest.mark.parametrize("secret", ["x", "a-long-random-text-of-this-run", "a" * 64, "password" * 4, "0123456789" * 9])
def test_a_weak_secret_is_rejected(secret: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET, secret)
    refuse(free_address(), f"{SECRET} must have at least 32 random characters")


def test_hostname_resolves_to_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostbyname", lambda _: "127.0.1.1")
    monkeypatch.setattr(rendezvous, "open_link", lambda _: None)  # nobody is there
    refuse("this-machine:29700", "meet must be .*, got this-machine, which resolves to the loopback address 127.0.1.1")


def test_unsupported_options_raise() -> None:
    for name, value in {"topology": [[1.0]], "message_path": "device", "sync_init": False}.items():
        refuse(free_address(), f"{name} must be .* with meet", **{name: value})


def test_mismatched_island_is_rejected() -> None:
    address = free_address()
    workers = [Worker(address, 0, {**PD, "period": 4})]
    wait_until(lambda: workers[0].steps > 5, workers)
    refuse(
        address,
        "parameter 0.weight must be .*, got shape \\(16, 8\\).* in the run and shape \\(4, 8\\).* on this island",
        width=4,
        period=4,
    )
    refuse(address, "period must be the same on all islands, got 4 in the run and 2 on this island", period=2)
    model = nn.Linear(8, 1)
    with pytest.raises(ConfigError, match=r"base optimizer must be .*, got AdamW in the run and SGD on this island"):
        decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm="pd", period=4, meet=address)
    steps = workers[0].steps
    wait_until(lambda: workers[0].steps > steps + 5, workers)
    workers[0].last_step = 0
    workers[0].join(10)


def test_secret_authenticates_and_is_never_sent() -> None:
    sent: list[bytes] = []

    class Wire:
        """One end of a pair of sockets that remembers what went over it."""

        def __init__(self, end: socket.socket) -> None:
            self.end = end

        def sendall(self, data: bytes) -> None:
            sent.append(bytes(data))
            self.end.sendall(data)

        def recv(self, count: int) -> bytes:
            return self.end.recv(count)

    caller, listener = socket.socketpair()
    keys: list[Any] = []
    thread = threading.Thread(target=lambda: keys.append(link.handshake(Wire(listener), b"the secret", calls=False)))
    thread.start()
    out, into = link.handshake(Wire(caller), b"the secret", calls=True)
    thread.join(5)
    assert keys == [(into, out)] and out != into
    said = b"".join(sent)
    assert b"the secret" not in said and out not in said and into not in said


def test_oversized_or_modified_frames_are_rejected() -> None:
    for change, pattern in (("length", "at most 16777216 bytes"), ("body", "modified in transit")):
        with socket.create_server(("127.0.0.1", 0)) as server:
            caller = socket.create_connection(server.getsockname())
            listener, _ = server.accept()
        receiver = link.Link(listener, (b"a", b"b"))
        sender = link.Link(caller, (b"b" if change == "length" else b"another key", b"a"))
        sender.send(link.CONTROL, 0, bytes(link.LONGEST_JSON + 1) if change == "length" else b"{}")
        with pytest.raises(link.Refused, match=pattern):
            receiver.receive()
        receiver.close()
        sender.close()


def test_value_serialization() -> None:
    tensor = torch.ones(())
    value = {"a": (1, None, [2.5, True]), 3: torch.bfloat16, "t": tensor, ("x", 1): float("inf")}
    text, tensors = serialize(value)
    assert deserialize(text, tensors) == value and tensors[0].data_ptr() == tensor.data_ptr()
    with pytest.raises(ConfigError, match="sent between islands must contain only numbers, strings"):
        serialize(object())
    for text in ('{"dtype": "ones"}', '{"call": 1}', '{"tensor": 5}', '{"tuple": 1}', "{}"):
        with pytest.raises(ValueError, match=r"is not a dtype|malformed serialized value|unpack"):
            deserialize(text, [])


def test_hand_over_validates_state() -> None:
    class Odd:
        def state_dict(self) -> dict[str, Any]:
            return {"f": print}

        def load_state_dict(self, _: dict[str, Any]) -> None: ...

    rest = SmallState(torch.optim.SGD([torch.zeros(1)], lr=0.1))
    with pytest.raises(ConfigError, match=r"sampler must have state_dict\(\)"):
        rest.hand_over({"sampler": 3})  # type: ignore[dict-item]
    with pytest.raises(ConfigError, match="The state of sampler must contain only numbers"):
        rest.hand_over({"sampler": Odd()})
    alone = decentralize(nn.Linear(1, 1), torch.optim.SGD([torch.zeros(1)], lr=0.1))
    hand_over(alone, sampler=3)  # type: ignore[arg-type]  # nobody comes
