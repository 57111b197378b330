"""Buffer messages from other members until they are requested. A request may precede its message."""

from __future__ import annotations

import threading
from collections import deque
from concurrent.futures import Future
from typing import NamedTuple


class Channel(NamedTuple):
    """Identifies a stream of messages, which arrive in the order in which they were sent."""

    view: int
    kind: int
    sender: str


class Gone(Exception):
    """A requested message will never arrive."""


class Inbox:
    """The message queues of all channels. A request for a message that will never arrive fails immediately."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._came: dict[Channel, deque[bytearray]] = {}
        self._wanted: dict[Channel, deque[Future[bytearray]]] = {}
        self._lost: set[str] = set()
        self._first_view = 0

    def put(self, channel: Channel, body: bytearray) -> None:
        """Deliver a received message to a waiting request, or buffer it."""
        with self._lock:
            if self._wanted.get(channel):
                self._wanted[channel].popleft().set_result(body)
            elif channel.view >= self._first_view:
                self._came.setdefault(channel, deque()).append(body)

    def ask(self, channel: Channel) -> Future[bytearray]:
        """Return a future of a channel's next message, which fails with `Gone` if none will arrive."""
        wanted: Future[bytearray] = Future()
        with self._lock:
            if self._came.get(channel):
                wanted.set_result(self._came[channel].popleft())
            elif (reason := self._why_never(channel)) is not None:
                wanted.set_exception(Gone(reason))
            else:
                self._wanted.setdefault(channel, deque()).append(wanted)
        return wanted

    def lose(self, sender: str) -> None:
        """Mark a sender as lost. Messages that were already received from it are kept."""
        with self._lock:
            self._lost.add(sender)
            self._fail_the_hopeless()

    def begin_with(self, view: int) -> None:
        """Discard the messages of views before `view`."""
        with self._lock:
            self._first_view = max(view, self._first_view)
            self._came = {channel: bodies for channel, bodies in self._came.items() if channel.view >= self._first_view}
            self._fail_the_hopeless()

    def _why_never(self, channel: Channel) -> str | None:
        if channel.view < self._first_view:
            return "the members have changed"
        return f"{channel.sender} is gone" if channel.sender in self._lost else None

    def _fail_the_hopeless(self) -> None:
        for channel in list(self._wanted):
            if (reason := self._why_never(channel)) is not None:
                for wanted in self._wanted.pop(channel):
                    wanted.set_exception(Gone(reason))
