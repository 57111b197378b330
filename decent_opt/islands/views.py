"""The membership protocol: members agree on a numbered list of themselves, a *view*, and on when to switch to it.

Members train in one view and switch to the next between two rounds. The leader, which is the oldest live member,
proposes it. If the leader dies, the next oldest takes over. The leader is a whole island, not to be confused with rank
0 of an island, which runs that island's rounds. When a member is lost or an island asks to join:

    leader -> all      prepare n        n is higher than any earlier number; the request is urgent after a loss
    all -> leader      promise n, h     the member will not go beyond h, its next step, until it knows the view
    leader -> all      view n           the members, and the step after which they switch: the largest h, or
                                        immediately after a loss

Unless the request is urgent, a member promises only after switching to the latest view, so changes never overlap.

A member that loses another tells the rest, which also treat it as lost unless they have lost the sender. Every message
carries its sender's view, so a view reaches all its members even if the leader dies while sending it.

This module has no sockets, threads or tensors. Messages come in through `receive` and go out through `outbox`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from decent_opt.islands.serialization import Message


class Member(NamedTuple):
    """An island in the run. An island that leaves and rejoins gets a new name.

    Attributes:
        name: A unique name.
        address: The "host:port" at which it listens.
    """

    name: str
    address: str


@dataclass(frozen=True)
class View:
    """The members of a run.

    Attributes:
        number: Increases from one view to the next.
        members: The members, oldest first. Their indices are the workers' ranks.
        step: The step after which the members switch to this view, or 0 to switch immediately after a loss.
    """

    number: int
    members: tuple[Member, ...]
    step: int = 0

    @property
    def names(self) -> list[str]:
        """The names of the members, oldest first."""
        return [member.name for member in self.members]

    def as_message(self) -> Message:
        """Return the view as a JSON-serializable dict."""
        return {"number": self.number, "members": [list(member) for member in self.members], "step": self.step}

    @classmethod
    def of(cls, message: Message) -> View:
        """Rebuild a view from the result of `as_message`."""
        members = tuple(Member(str(name), str(address)) for name, address in message["members"])
        return cls(int(message["number"]), members, int(message["step"]))


class Membership:
    """One member's state in the membership protocol.

    Args:
        me: This member.
        first: Whether it starts the run alone. Otherwise it is a joiner, which proposes nothing until it is admitted.

    Attributes:
        view: The newest view that includes this member.
        lost: The names of members that left or are unreachable. They never return under the same name.
        outbox: Pairs of receiver name and message, to be sent in this order.
        steps: The number of steps that this member has completed.
        belongs: Whether it is a member of the run.
    """

    def __init__(self, me: Member, first: bool) -> None:
        self.me, self.view, self.steps, self.belongs = me, View(0, (me,)), 0, first
        self.lost: set[str] = set()
        self.outbox: list[tuple[str, Message]] = []
        self._applicants: dict[str, Member] = {}
        self._promised = 0  # the highest number that this member has promised or proposed
        self._hold: int | None = None  # the h of its promise
        self._entered = 0  # the number of the view in which this member trains
        self._asked: dict[str, tuple[int, bool]] = {}  # sender of `prepare` -> (number, urgent)
        self._answers: dict[str, int] | None = None  # member -> h, in reply to this member's own `prepare`

    # -- what the training side asks -----------------------------------------------------------------------------

    def may_go_on(self, steps: int) -> bool:
        """Return whether the step after `steps` may start, or False if this member promised to wait for a view."""
        self.steps = steps
        return self._hold is None or steps < self._hold

    def has_entered(self, view: View) -> None:
        """Record that this member now trains in the given view."""
        self._entered = view.number
        self._react()

    # -- events --------------------------------------------------------------------------------------------------

    def take_in(self, joiner: Member) -> None:
        """Handle the admission request that a joiner sends to every member once it has the run's state."""
        if joiner.name not in self.lost and joiner.name not in self.view.names:
            self._applicants[joiner.name] = joiner
            self._react()

    def lose(self, name: str, tell: bool = True) -> None:
        """Mark a member as lost. With `tell`, notify the other members."""
        self.lose_all([name], tell)

    def lose_all(self, names: Collection[str], tell: bool = True) -> None:
        """Mark members as lost. Each hears only of its own loss, as they may still continue with each other."""
        if not (gone := [name for name in names if name not in self.lost and name != self.me.name]):
            return
        for name in gone if tell else ():
            receivers = [other for other in self._others() if other == name or other not in gone]
            self._say(receivers, {"kind": "lost", "who": name})
        self.lost.update(gone)
        self._applicants = {name: member for name, member in self._applicants.items() if name not in gone}
        self._answers = None  # a proposal that includes one of them is void
        self._react()

    def receive(self, sender: str, message: Message) -> None:
        """Handle a message. For kinds that are not listed here, only the attached view is used."""
        if sender in self.lost:
            return
        kind = message.get("kind")
        self._learn(sender, View.of(message["view"]))
        if kind == "lost":
            if message["who"] == self.me.name:
                self.lose(sender, tell=False)  # the sender continues without this member
            else:
                self.lose(str(message["who"]))
        elif kind == "leave":
            self.lose(sender, tell=False)
        elif kind == "prepare":
            self._asked[sender] = int(message["number"]), bool(message["urgent"])
        elif kind == "promise" and self._answers is not None and message["number"] == self._promised:
            self._answers[sender] = int(message["hold"])
        elif kind == "higher":  # an earlier leader has used that number
            self._promised, self._answers = max(self._promised, int(message["than"])), None
        self._react()

    def leave(self) -> None:
        """Announce that this member leaves. Afterward it is alone."""
        self._say(self._others(), {"kind": "leave"})
        self.lost.update(self._others())
        self._applicants.clear()
        self._react()

    # -- the next view -------------------------------------------------------------------------------------------

    @property
    def leader(self) -> str:
        """The oldest member that is alive, as far as this member knows. It proposes the next view."""
        return next(name for name in self.view.names if name not in self.lost)

    def _others(self) -> list[str]:
        return [name for name in self.view.names if name not in self.lost and name != self.me.name]

    def _say(self, receivers: Iterable[str], message: Message) -> None:
        message = {**message, "view": self.view.as_message()}
        self.outbox += [(receiver, message) for receiver in receivers]

    def _learn(self, sender: str, view: View) -> None:
        if self.belongs and self.me.name in view.names and not set(view.names) & set(self.view.names) - {self.me.name}:
            self.lose(sender, tell=False)  # after a partition, both sides may have admitted the same joiner
            return
        if view.number <= self.view.number or sender not in view.names:
            return
        if self.me.name not in view.names:
            if sender in self.view.names:
                self.lose(sender, tell=False)  # the sender continued without this member
            return
        self._accept(view)

    def _accept(self, view: View) -> None:
        self.view, self.belongs, self._hold, self._answers = view, True, None, None
        self._promised = max(self._promised, view.number)
        for name in view.names:
            self._applicants.pop(name, None)

    def _react(self) -> None:
        """Advance the protocol after an event."""
        if not self.belongs:
            return
        leader, settled = self.leader, self._entered == self.view.number
        if leader != self.me.name:
            self._answers = None
            number, urgent = self._asked.get(leader, (0, False))
            if number and (urgent or settled):
                del self._asked[leader]
                self._answer(leader, number)
            return
        urgent = any(name in self.lost for name in self.view.names)
        # After a promise the members wait for a view, also if the joiner has died meanwhile.
        wanted = urgent or (settled and (bool(self._applicants) or self._hold is not None))
        if self._answers is None and wanted:
            self._promised += 1
            self._hold = self.steps + 1
            self._answers = {self.me.name: self._hold}
            self._say(self._others(), {"kind": "prepare", "number": self._promised, "urgent": urgent})
        if self._answers is not None and self._answers.keys() >= {*self._others(), self.me.name}:
            staying = [member for member in self.view.members if member.name not in self.lost]
            step = 0 if urgent else max(self._answers.values())
            self._accept(View(self._promised, (*staying, *self._applicants.values()), step))
            self._say(self._others(), {"kind": "view"})

    def _answer(self, leader: str, number: int) -> None:
        if number <= self._promised:
            self._say([leader], {"kind": "higher", "than": self._promised})
            return
        self._promised, self._hold = number, self.steps + 1
        self._say([leader], {"kind": "promise", "number": number, "hold": self._hold})
