"""One island of a run, with its view of the membership and its connections to the other members.

Background threads receive the other members' messages. Between steps, the main thread checks for membership changes.

The other members trust an island that reports a lost member. An island that is itself cut off must therefore not report
them one by one: each would drop those that were reported before it, and the run would fall apart.
"""

from __future__ import annotations

import atexit
import logging
import math
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from decent_opt.errors import PeerLost
from decent_opt.islands.connections import Connections, MembersChanging, link_to_member
from decent_opt.islands.link import Link
from decent_opt.islands.partitions import PartitionMerger
from decent_opt.islands.serialization import Message
from decent_opt.islands.transport import IslandTransport
from decent_opt.islands.views import Member, Membership, View

logger = logging.getLogger(__name__)

BEAT = 1.0  # seconds between heartbeats
SILENCE = 15.0  # seconds without a byte after which a member counts as lost, if the timeout is not shorter


class StateRequest(NamedTuple):
    """A joiner's request for a share of the state."""

    joiner: str
    share: int
    shares: int


class Island:
    """An island from its start until it leaves. Rejoining creates a new instance.

    Args:
        host, port: The address at which it listens.
        fingerprint: The options and parameter descriptions that must be equal on all islands.
        timeout: Seconds to wait for the other islands.
        most: The maximum size of a message in bytes.
        first: Whether this island starts the run. Otherwise it is a joiner until it is admitted.

    Attributes:
        report: The training progress, which is sent with each heartbeat.
        connections: The connections to the other islands.
        to_join: The address of another partition that this island must join, see `partitions.py`.

    Raises:
        OSError: If the address cannot be bound.
    """

    def __init__(
        self, host: str, port: int, fingerprint: Mapping[str, str], timeout: float, most: int, first: bool
    ) -> None:
        self.timeout, self._claims = timeout, dict(fingerprint)
        self._changed, self._closed = threading.Condition(), False
        self._state_requests, self._said = list[StateRequest](), dict[str, Message]()
        self._steps, self._done = dict[str, int](), set[str]()  # the others' step counts, and who has finished
        self.report: Message = {}
        self.to_join: str | None = None
        self._merger, self._left = PartitionMerger(self._own_side, self._join_side), set[str]()
        with self._changed:  # an early incoming connection waits until construction is complete
            self.connections = Connections(host, port, most, timeout, self._answer, self._hear, self._lose)
            self._members = Membership(Member(uuid.uuid4().hex[:12], self.connections.address), first)
        threading.Thread(target=self._beat, name="decent_opt beat", daemon=True).start()
        atexit.register(self.leave)  # so that the others need not find out by a timeout

    @property
    def me(self) -> Member:
        """This island's name and address."""
        return self._members.me

    @property
    def view(self) -> View:
        """The newest view."""
        return self._members.view

    # -- the training side ---------------------------------------------------------------------------------------

    def next_view(self, steps: int, working: View) -> View | None:
        """Return the view to switch to after `steps` steps, or None. Blocks while the members agree on a view."""
        with self._changed:
            while not self._changed.wait_for(lambda: self._members.may_go_on(steps), 2 * self.timeout):
                self._lose(self._members.leader, "did not announce the members of the run")
            view = self._members.view
            return view if view.number > working.number and steps >= view.step else None

    def view_after(self, working: View, lost: str | None) -> View:
        """Return the next view after a wait has failed because of a lost member or a membership change.

        Raises:
            PeerLost: If the members do not agree on a new view in time.
        """
        with self._changed:
            if lost is not None and self._members.view.number == working.number:
                self._lose(lost, "did not answer")
            if not self._changed.wait_for(lambda: self._members.view.number > working.number, 2 * self.timeout):
                raise PeerLost("The other islands did not agree on the remaining members", rank=None, round=-1)
            return self._members.view

    def has_entered(self, view: View) -> None:
        """Record that training has switched to this view."""
        self.connections.inbox.begin_with(view.number)
        self._tell(lambda members: members.has_entered(view))

    def transport(self, view: View) -> IslandTransport:
        """Return a transport to the members of a view."""
        return IslandTransport(view, self.me.name, self.connections.inbox, self.connections.send, self.timeout)

    def state_requests(self) -> list[StateRequest]:
        """Return the state requests that joiners have sent since the last call."""
        if not self._state_requests:
            return []
        with self._changed:
            state_requests, self._state_requests = self._state_requests, []
            return state_requests

    def wait_for_the_others(self) -> None:
        """Wait until all other members have finished or trained past this island's last step. Call before leaving.

        Otherwise a member that is slightly behind would lose this island during a collective and repeat it without it.
        """
        self.connections.say_to_all({"kind": "done", "view": self.view.as_message()})

        def all_are_past_it() -> bool:
            others = set(self.view.names) - {self.me.name} - self._done
            return all(self._steps.get(name, 0) > self._members.steps for name in others)

        with self._changed:
            self._changed.wait_for(all_are_past_it, self.timeout)

    def leave(self) -> None:
        """Announce that this island leaves, and close its connections."""
        with self._changed:
            if self._closed:
                return
            self._tell(lambda members: members.leave())
            self._closed = True
        self.connections.close()
        atexit.unregister(self.leave)

    def take_over(self, before: Island) -> None:
        """Keep searching for the members that `before`, this island's previous instance, had lost."""
        self._merger.take_over(before._merger)

    # -- joining -------------------------------------------------------------------------------------------------

    def join(self, link: Link) -> View:
        """Connect to all members, given a link to one. The island becomes a member later, in `belong`.

        Raises:
            ConfigError: If a member rejects this island. A temporary rejection raises `MembersChanging`.
        """
        answer = self.connections.introduce(link, self._hello())
        view = View.of(answer["view"])
        for member in view.members:
            if member.name != answer["name"]:
                self.connections.introduce(link_to_member(member.address), self._hello())
        return view

    def belong(self, view: View) -> View:
        """Request admission from all members, and return the first view that includes this island.

        Raises:
            PeerLost: If the island is not admitted in time.
            MembersChanging: If the members have left in the meantime.
        """
        for name in view.names:
            self.connections.say(name, {"kind": "join", "member": list(self.me)})
        with self._changed:
            there = self._changed.wait_for(lambda: self._members.belongs or not self.connections, 2 * self.timeout)
        if not there:
            raise PeerLost("The run did not admit this island. Check that it is still training.", rank=None, round=-1)
        if not self._members.belongs:
            raise MembersChanging("all islands that this one was connected to are gone")
        return self.view

    def _hello(self, kind: str = "newcomer") -> Message:
        return {"kind": kind, "member": list(self.me), "claims": self._claims}

    # -- incoming messages ---------------------------------------------------------------------------------------

    def _answer(self, hello: Message) -> Message:
        """Return the reply to the hello of an incoming connection."""
        with self._changed:
            if hello["kind"] == "status":
                return self.status()
            if hello["kind"] == "side" and self._members.belongs:
                return self._merger.meet(hello)
            if self._closed:
                return {"kind": "changing", "why": f"{self.me.address} is about to leave"}
            if hello["kind"] != "member" and not self._members.belongs:
                return {"kind": "changing", "why": f"{self.me.address} is still joining the run itself"}
            if (why := self._difference(dict(hello["claims"]))) is not None:
                return {"kind": "refused", "why": why}
            return {"kind": "welcome", "name": self.me.name, "view": self.view.as_message()}

    def _difference(self, theirs: Mapping[str, str]) -> str | None:
        for name in [*self._claims, *(name for name in theirs if name not in self._claims)]:
            if self._claims.get(name) != theirs.get(name):
                mine, other = self._claims.get(name, "nothing"), theirs.get(name, "nothing")
                return f"{name} must be the same on all islands, got {mine} in the run and {other} on this island"
        return None

    def status(self) -> Message:
        """Return a message that lists the members, oldest first, with their latest reports."""
        said = {**self._said, self.me.name: self.report}
        members = [{"address": m.address, **said.get(m.name, {})} for m in self.view.members]
        return {"kind": "status", "view": self.view.number, "members": members}

    def _hear(self, name: str, message: Message) -> None:
        kind = message["kind"]
        if kind == "ask":
            with self._changed:
                self._state_requests.append(StateRequest(name, int(message["share"]), int(message["shares"])))
        elif kind == "join":
            self._tell(lambda members: members.take_in(Member(*map(str, message["member"]))))
        else:
            if kind == "alive":
                self._said[name], self._steps[name] = dict(message["report"]), int(message["steps"])
            elif kind == "done":
                self._done.add(name)
            elif kind == "leave":
                self._left.add(name)
            elif kind == "to join":
                self.to_join = str(message["address"])
            elif kind == "view":
                with self._changed:
                    self._merger.hear_of(message["missed"])
            self._tell(lambda members: members.receive(name, message))

    def _lose(self, name: str, why: str) -> None:
        self._lose_all([name], why)

    def _lose_all(self, names: list[str], why: str) -> None:
        with self._changed:
            if self._closed or not (gone := [name for name in names if name not in self._members.lost]):
                return
            addresses = dict(self.view.members)
            for name in gone:
                logger.warning("island %s: %s is lost: %s", self.me.address, addresses.get(name, "a newcomer"), why)
            self._tell(lambda members: members.lose_all(gone))

    def _tell(self, event: Callable[[Membership], object]) -> None:
        """Pass an event to the membership, send its messages, and act on a new view."""
        with self._changed:
            if self._closed:
                return  # for example, a joiner's request arrived after this island left
            before, members = self._members.view, self._members
            event(members)
            if members.view.number > before.number:
                gone = members.lost - self._left
                self._merger.members_changed(members.view, [member for member in before.members if member.name in gone])
            for receiver, message in members.outbox:
                more = {"missed": self._merger.missed()} if message["kind"] == "view" else {}
                self.connections.say(receiver, message | more)
            members.outbox.clear()
            self.connections.drop(members.lost)
            if members.view.number > before.number:
                if members.view.step == 0:
                    # Fail the waits for messages of older views, so that training switches to the new one.
                    self.connections.inbox.begin_with(members.view.number)
                for member in members.view.members[: members.view.names.index(self.me.name)]:
                    if member.name not in self.connections:
                        self.connections.reach(member.name, member.address, self._hello("member"))
            self._changed.notify_all()

    def _own_side(self) -> Message:
        side = {"names": self.view.names, "steps": self._members.steps, "address": self.me.address}
        return side | {"is_joining": self.to_join is not None}

    def _join_side(self, address: str) -> None:
        """Tell all members of this partition to join another one, each between two of its steps."""
        self.to_join = address
        self.connections.say_to_all({"kind": "to join", "address": address, "view": self.view.as_message()})

    def _beat(self) -> None:
        limit = min(SILENCE, self.timeout)
        silence = Silence(self.connections, limit, BEAT)
        while not self._closed:
            self._lose_all(silence.beat(), f"silent for about {limit:g} s")
            report = {"kind": "alive", "report": self.report, "steps": self._members.steps}
            self.connections.say_to_all({**report, "view": self.view.as_message()})
            if self._members.belongs:
                with self._changed:
                    self._merger.seek()
            time.sleep(BEAT)


# -- silent members ----------------------------------------------------------------------------------------------------

TOGETHER = 2.0  # seconds; the maximum spread of the others' last heartbeats when this island is cut off


class Silence:
    """Measures silence in this island's own heartbeats, so that a pause of its process counts as a single beat.

    Args:
        limit: Seconds without a byte after which a member is lost.
        beat: Seconds between heartbeats.
    """

    def __init__(self, connections: Connections, limit: float, beat: float) -> None:
        beats = math.ceil(limit / beat)
        self._connections = connections
        self._times = deque([time.monotonic()] * (beats + 1), maxlen=beats + 1)
        self._together = min(math.ceil(TOGETHER / beat), beats // 3)

    def beat(self) -> list[str]:
        """Count a heartbeat, and return the members that timed out and those that fell silent with them."""
        self._times.append(time.monotonic())
        if not self._connections.silent_since(self._times[0]):
            return []
        return self._connections.silent_since(self._times[self._together])
