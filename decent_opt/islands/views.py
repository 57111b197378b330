"""The members of a run agree on a numbered list of themselves, a *view*, and on when to change to the next one.

Members train in a view, and change to the next one between two rounds. The oldest member that is alive, the leader,
proposes it. When the leader dies, the next oldest takes its place. The leader is a whole island, not to be confused
with rank 0 of an island, which runs that island's rounds.

    a member is lost, or an island asks to become one
    leader -> all      prepare n        n is higher than any number before; urgent after a loss
    all -> leader      promise n, h     this member does not go beyond h, its next step, before it knows the view
    leader -> all      view n           the members, and the step after which they change: the largest h, or at once
                                        after a loss

Unless it is urgent, members promise only when they have changed to the last view, so no two changes overlap.

Who loses a member tells the others. They take it as lost, too, unless they have lost the one who says so. Every message
carries its sender's view, so that a view reaches all its members even if the leader dies while it sends it.

There are no sockets, threads or tensors here: messages come in by `receive`, and go out by `outbox`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

Message: TypeAlias = dict[str, Any]
"""Ready for JSON."""


class Member(NamedTuple):
    """An island that is in the run. If it leaves and comes back, it has another name.

    Attributes:
        name: unique.
        address: where it listens, "host:port".
    """

    name: str
    address: str


@dataclass(frozen=True)
class View:
    """The members of a run.

    Attributes:
        number: grows from one to the next.
        members: the oldest one first; their indices are the ranks of the workers.
        step: they change to this view after it; 0: at once, because a member is lost.
    """

    number: int
    members: tuple[Member, ...]
    step: int = 0

    @property
    def names(self) -> list[str]:
        """In the order of the members."""
        return [member.name for member in self.members]

    def as_message(self) -> Message:
        """For JSON; `of` reads it."""
        return {"number": self.number, "members": [list(member) for member in self.members], "step": self.step}

    @classmethod
    def of(cls, message: Message) -> View:
        """What `as_message` made."""
        members = tuple(Member(str(name), str(address)) for name, address in message["members"])
        return cls(int(message["number"]), members, int(message["step"]))


class Membership:
    """One member's side of the protocol.

    Args:
        me: this member.
        first: does it begin the run, alone? Else it is a joiner, and proposes nothing before it is a member.

    Attributes:
        view: the newest one that this member is in.
        lost: names of members that are gone or out of reach. They never come back under the same name.
        outbox: (name of the receiver, message), to be sent in this order.
        steps: that this member has finished.
        belongs: is it a member of the run?
    """

    def __init__(self, me: Member, first: bool) -> None:
        self.me, self.view, self.steps, self.belongs = me, View(0, (me,)), 0, first
        self.lost: set[str] = set()
        self.outbox: list[tuple[str, Message]] = []
        self._applicants: dict[str, Member] = {}
        self._promised = 0  # the highest number that this member has promised or proposed
        self._hold: int | None = None  # the h of its promise
        self._entered = 0  # the number of the view in which this member trains
        self._asked: dict[str, tuple[int, bool]] = {}  # who has sent `prepare` -> (number, is it urgent?)
        self._answers: dict[str, int] | None = None  # member -> h, to this member's own `prepare`

    # -- what the training side asks -----------------------------------------------------------------------------

    def may_go_on(self, steps: int) -> bool:
        """After `steps` steps: may the next one begin, or is there a promise to wait for a view?"""
        self.steps = steps
        return self._hold is None or steps < self._hold

    def has_entered(self, view: View) -> None:
        """This member trains in the view from here on."""
        self._entered = view.number
        self._react()

    # -- events --------------------------------------------------------------------------------------------------

    def take_in(self, joiner: Member) -> None:
        """A joiner that has the run's state asks to become a member. It asks every member."""
        if joiner.name not in self.lost and joiner.name not in self.view.names:
            self._applicants[joiner.name] = joiner
            self._react()

    def lose(self, name: str, tell: bool = True) -> None:
        """A member is gone, or does not answer; `tell`: tell the others."""
        self.lose_all([name], tell)

    def lose_all(self, names: Collection[str], tell: bool = True) -> None:
        """The same for several. Each is told of itself alone: they may still reach each other, and go on together."""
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
        """Take in a message. Of kinds that are not named here only the view counts."""
        if sender in self.lost:
            return
        kind = message.get("kind")
        self._learn(sender, View.of(message["view"]))
        if kind == "lost":
            if message["who"] == self.me.name:
                self.lose(sender, tell=False)  # it goes on without this member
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
        """Tell the others that this member leaves; from here on it is alone."""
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
            self.lose(sender, tell=False)  # after a partition both sides may have taken in a joiner
            return
        if view.number <= self.view.number or sender not in view.names:
            return
        if self.me.name not in view.names:
            if sender in self.view.names:
                self.lose(sender, tell=False)  # it went on without this member
            return
        self._accept(view)

    def _accept(self, view: View) -> None:
        self.view, self.belongs, self._hold, self._answers = view, True, None, None
        self._promised = max(self._promised, view.number)
        for name in view.names:
            self._applicants.pop(name, None)

    def _react(self) -> None:
        """Do what follows from an event."""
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
