"""Failure detection without training: silent peers, local pauses, one-way links and thread cleanup."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator

import pytest

from decent_opt.islands import island as module
from decent_opt.islands.island import Island
from decent_opt.islands.link import CONTROL, Link
from decent_opt.islands.listener import open_link
from tests.islands.training import wait_until

BEATS = 60  # of silence, after which the first island loses a member; the others wait five times as long


@pytest.fixture
def islands(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Island]]:
    monkeypatch.setattr(module, "BEAT", 0.05)
    monkeypatch.setattr("decent_opt.islands.partitions.PartitionMerger.seek", lambda merger: None)
    made = [Island("127.0.0.1", 0, {}, BEATS * module.BEAT, 1 << 16, first=True)]
    for _ in range(3):
        made.append(new := Island("127.0.0.1", 0, {}, 30.0, 1 << 16, first=False))
        view = new.belong(new.join(open_link(made[0].me.address)))
        wait_until(lambda: sizes(made) == [len(made)] * len(made), [])
        for island in made:
            island.has_entered(view)
    yield made
    for island in made:
        island.leave()


def sizes(islands: list[Island]) -> list[int]:
    return [len(island.view.members) for island in islands]


def mute(one: Island, towards: Island) -> None:
    """Its reports do not get there any more."""
    connections = one.connections

    def say_to_the_rest(message: dict) -> None:
        for name in set(one.view.names) - {one.me.name, towards.me.name}:
            connections.say(name, message)

    connections.say_to_all = say_to_the_rest


def wait_for_beats(island: Island, count: int) -> None:
    said, say = [], island.connections.say_to_all
    island.connections.say_to_all = lambda message: said.append(say(message))
    wait_until(lambda: len(said) >= count, [])


def test_a_silent_island_is_lost(islands: list[Island]) -> None:
    began = time.monotonic()
    mute(islands[2], towards=islands[0])
    wait_until(lambda: sizes(islands) == [3, 3, 1, 3], [])
    assert time.monotonic() - began > BEATS * module.BEAT / 2


def test_local_pause_is_not_peer_failure(islands: list[Island], monkeypatch: pytest.MonkeyPatch) -> None:
    clock = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: clock() + 60)  # what a process sees that was stopped
    wait_for_beats(islands[0], 5)
    assert sizes(islands) == [4, 4, 4, 4]


def test_island_receiving_nothing_does_not_split_others(islands: list[Island]) -> None:
    for other in islands[1:]:
        mute(other, towards=islands[0])
        wait_for_beats(islands[0], 1)  # their last reports come one after the other
    wait_until(lambda: sizes(islands)[0] == 1 and max(sizes(islands)) < 4, [])
    assert sizes(islands) == [1, 3, 3, 3]


def test_a_closed_link_ends_its_thread_also_if_more_is_sent() -> None:
    before = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as server:
        links = [Link(socket.create_connection(server.getsockname()), (b"out", b"in")) for _ in range(20)]
        threads = [thread for thread in set(threading.enumerate()) - before if thread.name == "decent_opt sends"]
        for link in links:
            link.close()
            assert isinstance(link.send(CONTROL, 0, b"late").exception(30), OSError)
    assert len(threads) >= len(links)
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
