"""Merging a run after a network partition. Both sides have trained on; then one joins the other, as joiners.

both have members of one run      the smaller side joins; of equal ones that which is far behind, as after a pause,
                                  or else that without the oldest member
they know nothing of each other   the side that has taken fewer steps joins: the machine where the run began may have
                                  been started again, and have begun another run

The two sides exchange what they decide by, so both come to the same answer: if both joined, nobody would be left.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress

from decent_opt.errors import ConfigError
from decent_opt.islands.connections import BROKEN
from decent_opt.islands.link import CONTROL
from decent_opt.islands.listener import open_link
from decent_opt.islands.serialization import Message, decode_message, encode_message
from decent_opt.islands.views import Member, View

SEEK = 5.0  # seconds between two calls
PATIENCE = 600.0  # seconds after which a lost member is given up
# Steps. Not 0: sides of equal speed overtake each other, and two calls at the same time might get opposite answers.
FAR_BEHIND = 10


class PartitionMerger:
    """Calls lost members until one answers, and decides which side joins.

    Args:
        own: returns what this side is: {"names", "steps", "address"}.
        join: called with the address of another side that this one is to join.
    """

    def __init__(self, own: Callable[[], Message], join: Callable[[str], object]) -> None:
        self._own, self._join = own, join
        self._known: list[str] = []  # everybody who ever belonged to the run, the oldest first
        self._missed: dict[str, float] = {}  # address -> when it was lost
        self._next = 0.0

    def members_changed(self, view: View, missed: Collection[Member]) -> None:
        """Call it when the members have changed; `missed`: those that were lost and had not said that they leave."""
        self._known += [name for name in view.names if name not in self._known]
        now = time.monotonic()
        self._missed.update({member.address: now for member in missed})
        for member in view.members:
            self._missed.pop(member.address, None)

    def missed(self) -> dict[str, float]:
        """Address of each lost member -> seconds. Joiners get it: one may be the last that can look for them."""
        now = time.monotonic()
        return {address: now - lost for address, lost in list(self._missed.items())}

    def hear_of(self, missed: Mapping[str, float]) -> None:
        """Take in what another member has missed."""
        now = time.monotonic()
        for address, seconds in missed.items():
            self._missed.setdefault(address, now - seconds)

    def take_over(self, before: PartitionMerger) -> None:
        """Go on with what this island knew before it joined: the other side may be gone, too."""
        self._known, now = before._known, time.monotonic()
        self._missed = dict.fromkeys(before._missed, now)

    def seek(self) -> None:
        """Call the next lost member, in a thread, if it is time to."""
        now = time.monotonic()
        for address, lost in list(self._missed.items()):  # the thread of a call may add one
            if now - lost >= PATIENCE:
                del self._missed[address]
        if now < self._next or not self._missed:
            return
        self._next = now + SEEK
        address, lost = next(iter(self._missed.items()))
        del self._missed[address]
        self._missed[address] = lost  # to the end of the list
        threading.Thread(target=self._call, args=(address,), daemon=True).start()

    def meet(self, theirs: Message) -> Message:
        """Answer another side that has called; join it if this side is to."""
        mine = self._own_message()
        self._join_if_smaller(mine, theirs)
        return mine

    def _call(self, address: str) -> None:
        with suppress(ConfigError, *BROKEN):
            if (link := open_link(address)) is not None:
                with closing(link):
                    link.send(CONTROL, 0, encode_message(mine := self._own_message()))
                    answer = decode_message(link.receive().body)
                if answer["kind"] == "side":
                    self._join_if_smaller(mine, answer)

    def _own_message(self) -> Message:
        return {"kind": "side", "known": self._known, **self._own()}

    def _join_if_smaller(self, mine: Message, theirs: Message) -> None:
        if joins(mine, theirs):
            address = str(theirs["address"])
            self._missed[address] = time.monotonic()  # until it is in a view with this island
            self._join(address)


def joins(mine: Message, theirs: Message) -> bool:
    """Does the side `mine` join the side `theirs`? Of two sides at most one does."""
    ours, others = set(mine["names"]), set(theirs["names"])
    if ours & others:
        return False  # the members are just changing
    if not (others & set(mine["known"]) or ours & set(theirs["known"])):
        return (int(theirs["steps"]), str(theirs["address"])) > (int(mine["steps"]), str(mine["address"]))
    if len(ours) != len(others):
        return len(ours) < len(others)
    if abs(behind := int(theirs["steps"]) - int(mine["steps"])) > FAR_BEHIND:
        return behind > 0
    both = ours | others
    history = max(mine["known"], theirs["known"], key=lambda known: (len(both & set(known)), known))
    return next(name for name in history if name in both) in others
