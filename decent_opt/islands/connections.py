"""An island's connections, one per other member, for control messages, round messages and joiners' state."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import Future
from typing import NamedTuple

from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.islands.link import CONTROL, Link, Refused
from decent_opt.islands.listener import PATIENCE, Listener, open_link
from decent_opt.islands.secret import read_secret
from decent_opt.islands.serialization import Message, decode_message, encode_message


class MembersChanging(ConfigError):
    """The run cannot admit an island because its membership is changing. Retry shortly."""


BROKEN = (OSError, Refused, ValueError, KeyError, TypeError)  # what a broken connection raises


class Connections:
    """One connection to each member, keyed by the member's name.

    Args:
        host, port: The address at which this island listens.
        most: The maximum size of a message in bytes.
        timeout: Seconds to wait for a connection that is still being established.
        answer: Returns the reply to an incoming hello. The connection is kept if the reply's `kind` is "welcome".
        hear: Called with (name, message) for every control message.
        lose: Called with (name, reason) when a connection has ended.

    Raises:
        OSError: If the address cannot be bound.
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
        """Send a frame to a member, waiting for the connection if needed. See `Link.send`."""
        with self._made:
            self._made.wait_for(lambda: receiver in self._links or receiver in self._gone, self._timeout)
            link = self._links.get(receiver)
        if link is not None:
            return link.send(kind, view, body)
        failed: Future[None] = Future()
        failed.set_exception(ConnectionError("there is no connection"))
        return failed

    def say(self, receiver: str, message: Message) -> None:
        """Send a control message, or queue it until the connection exists."""
        with self._made:
            if receiver in self._links:
                self._links[receiver].send(CONTROL, 0, encode_message(message))
            elif receiver not in self._gone:
                self._waiting.setdefault(receiver, []).append(message)

    def say_to_all(self, message: Message) -> None:
        """Send a control message to all connected islands."""
        for name in list(self._links):
            self.say(name, message)

    def introduce(self, link: Link, hello: Message) -> Message:
        """Send `hello` over a new link, keep the link, and return the peer's reply.

        Raises:
            ConfigError: If the peer rejects this island. A temporary rejection raises `MembersChanging`.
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
        """Connect in a thread to another joiner that was admitted before or together with this one."""

        def connect() -> None:
            try:
                if (link := open_link(address)) is None:
                    raise ConfigError("nothing is listening at its address")
                self.introduce(link, hello)
            except ConfigError as error:
                self._lose(name, str(error))

        threading.Thread(target=connect, daemon=True).start()

    def drop(self, names: Collection[str]) -> None:
        """Close the connections to lost members. Queued messages are still sent, and received ones are kept."""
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
        """Return the members from which no byte has arrived since `when`, a value of `time.monotonic()`."""
        return [name for name, link in list(self._links.items()) if link.last_byte < when]

    def close(self) -> None:
        """Close all connections once their queued messages are sent, waiting at most `PATIENCE` seconds."""
        self._listener.close()
        links, until = list(self._links.values()), time.monotonic() + PATIENCE
        for link in links:
            link.finish()
        while any(not link.closed for link in links) and time.monotonic() < until:
            time.sleep(0.01)  # the peer closes a connection once it has received everything

    def _welcome(self, link: Link) -> None:
        """Reply to the hello of an authenticated incoming connection."""
        try:
            hello = decode_message(link.receive().body)
            answer = self._answer(hello)
            link.send(CONTROL, 0, encode_message(answer))
            if answer["kind"] == "welcome":
                self._keep(str(hello["member"][0]), link)
                return
            link.finish()
            link.receive()  # wait until the peer has read the reply and closes
        except BROKEN:
            pass
        link.close()

    def _keep(self, name: str, link: Link) -> None:
        with self._made:
            link.most = self._most
            if name in self._gone:
                # Another member reported this joiner as lost before it connected here. It can never be admitted under
                # this name, and it starts over only when all its connections have ended.
                link.finish()
            else:
                self._links[name] = link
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
    """Open a link to a current or recent member of the run. Raises `MembersChanging` if it is unreachable."""
    try:
        if (link := open_link(address)) is not None:
            return link
        why = "nothing is listening at its address"
    except ConfigError as error:
        why = str(error)
    raise MembersChanging(f"{address}, a member of the run, cannot be reached from this machine: {why}")


def ask_status(address: str) -> list[Message]:
    """Ask an island for the address and latest report of each member of its run, oldest member first.

    Raises:
        ConfigError: If no island with this secret answers at the address.
    """
    read_secret(may_generate=False)  # A new one could not be the run's.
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


# -- messages that wait for their request, which may also precede them -------------------------------------------------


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
