"""An island's connections: one to each other member, for control messages, messages of rounds, and joiners' state."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future

from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.islands.inbox import Channel, Inbox
from decent_opt.islands.link import CONTROL, Link, Refused
from decent_opt.islands.listener import PATIENCE, Listener, open_link
from decent_opt.islands.serialization import Message, decode_message, encode_message


class MembersChanging(ConfigError):
    """The members of the run are just changing, so it takes in nobody; try again in a moment."""


BROKEN = (OSError, Refused, ValueError, KeyError, TypeError)  # what a broken connection raises


class Connections:
    """One connection to each member, by its name.

    Args:
        host, port: where this island listens.
        most: bytes of the longest message.
        timeout: seconds to wait for a connection that is still being made.
        answer: makes the answer to who connects; its `kind` is "welcome" if the connection is to be kept.
        hear: called with (name, message) for every control message.
        lose: called with (name, why) when a connection has ended.

    Raises:
        OSError: the address cannot be listened at.
    """

    def __init__(
        self,
        host: str,
        port: int,
        most: int,
        timeout: float,
        answer: Callable[[Message], Message],
        hear: Callable[[str, Message], object],
        lose: Callable[[str, str], object],
    ) -> None:
        self._most, self._timeout, self._answer, self._hear, self._lose = most, timeout, answer, hear, lose
        self.inbox, self._made = Inbox(), threading.Condition()
        self._links, self._waiting, self._gone = dict[str, Link](), dict[str, list[Message]](), set[str]()
        self._listener = Listener(host, port, self._welcome)
        self.address = self._listener.address

    def __contains__(self, name: str) -> bool:
        return name in self._links

    def __len__(self) -> int:
        return len(self._links)

    def send(self, receiver: str, kind: int, view: int, body: bytes | Tensor) -> Future[None]:
        """See `Link.send`."""
        with self._made:
            self._made.wait_for(lambda: receiver in self._links or receiver in self._gone, self._timeout)
            link = self._links.get(receiver)
        if link is not None:
            return link.send(kind, view, body)
        failed: Future[None] = Future()
        failed.set_exception(ConnectionError("there is no connection"))
        return failed

    def say(self, receiver: str, message: Message) -> None:
        """Send a control message, as soon as there is a connection."""
        with self._made:
            if receiver in self._links:
                self._links[receiver].send(CONTROL, 0, encode_message(message))
            elif receiver not in self._gone:
                self._waiting.setdefault(receiver, []).append(message)

    def say_to_all(self, message: Message) -> None:
        """Send it to everybody who is connected."""
        for name in list(self._links):
            self.say(name, message)

    def introduce(self, link: Link, hello: Message) -> Message:
        """Send `hello` over a new link, and keep the link; return the other side's answer.

        Raises:
            ConfigError: the other side does not take this island in, or not now (`MembersChanging`).
        """
        link.send(CONTROL, 0, encode_message(hello))
        try:
            answer = decode_message(link.receive().body)
            if answer["kind"] == "welcome":
                self._keep(str(answer["name"]), link)
                return answer
        except BROKEN as error:
            answer = {"kind": "changing", "why": f"the connection was closed: {error}"}
        link.close()
        raise (MembersChanging if answer["kind"] == "changing" else ConfigError)(str(answer["why"]))

    def reach(self, name: str, address: str, hello: Message) -> None:
        """Connect, in a thread, to another joiner, which was taken in before this one or together with it."""

        def connect() -> None:
            try:
                if (link := open_link(address)) is None:
                    raise ConfigError("nothing is listening at its address")
                self.introduce(link, hello)
            except ConfigError as error:
                self._lose(name, str(error))

        threading.Thread(target=connect, daemon=True).start()

    def drop(self, names: Collection[str]) -> None:
        """Close the connections to lost members. What waits to be sent is still sent, and what has come is kept."""
        for name in set(names) - self._gone:
            with self._made:
                self._gone.add(name)
                self._waiting.pop(name, None)
                link = self._links.pop(name, None)
                self._made.notify_all()
            if link is not None:
                link.finish()
            self.inbox.lose(name)

    def silent_since(self, when: float) -> list[str]:
        """The members from whom no byte has come since then, by `time.monotonic()`."""
        return [name for name, link in list(self._links.items()) if link.last_byte < when]

    def close(self) -> None:
        """Close all when what waits has been sent, or after some seconds."""
        self._listener.close()
        links, until = list(self._links.values()), time.monotonic() + PATIENCE
        for link in links:
            link.finish()
        while any(not link.closed for link in links) and time.monotonic() < until:
            time.sleep(0.01)  # the other side closes a connection when it has received all

    def _welcome(self, link: Link) -> None:
        """Answer who has connected, after the handshake."""
        try:
            hello = decode_message(link.receive().body)
            answer = self._answer(hello)
            link.send(CONTROL, 0, encode_message(answer))
            if answer["kind"] == "welcome":
                self._keep(str(hello["member"][0]), link)
                return
            link.finish()
            link.receive()  # until it has read the answer, and closes
        except BROKEN:
            pass
        link.close()

    def _keep(self, name: str, link: Link) -> None:
        with self._made:
            link.most, self._links[name] = self._most, link
            for message in self._waiting.pop(name, []):
                link.send(CONTROL, 0, encode_message(message))
            self._made.notify_all()
        threading.Thread(target=self._hear_all, args=(name, link), name="decent_opt hears", daemon=True).start()

    def _hear_all(self, name: str, link: Link) -> None:
        try:
            while True:
                kind, view, body = link.receive()
                if kind != CONTROL:
                    self.inbox.put(Channel(view, kind, name), body)
                elif body:
                    self._hear(name, decode_message(body))
        except BROKEN as error:
            link.close()
            self._lose(name, str(error))


def link_to_member(address: str) -> Link:
    """A link to an island that is a member of the run, or was one a moment ago."""
    try:
        if (link := open_link(address)) is not None:
            return link
        why = "nothing is listening at its address"
    except ConfigError as error:
        why = str(error)
    raise MembersChanging(f"{address}, a member of the run, cannot be reached from this machine: {why}")


def ask_status(address: str) -> list[Message]:
    """Ask an island about its run: the address of each member, the oldest first, and its last report.

    Raises:
        ConfigError: no island of a run with this secret answers there.
    """
    if (link := open_link(address)) is None:
        raise ConfigError(f"No island is listening at {address}")
    try:
        link.send(CONTROL, 0, encode_message({"kind": "status"}))
        members: list[Message] = decode_message(link.receive().body)["members"]
        return members
    except BROKEN as error:
        raise ConfigError(f"{address} closed the connection: {error}") from None
    finally:
        link.close()
