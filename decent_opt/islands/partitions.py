"""Merge a run after a network partition. Both sides have kept training, and the islands of one rejoin the other.

If both sides have members of the same run, the side that is ahead stays, and the other joins it. A side is ahead if it
is many steps further, and its islands together have taken more steps since the split: one fast island does not undo
the work of ten. If neither is ahead, the smaller side joins, or else the one without the oldest member.

If the sides do not know each other, the one with fewer steps joins. This happens when the machine that started the run
is restarted and starts a new run.

The sides exchange the inputs of this decision so that they reach the same result. If both joined, no run would be left.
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

SEEK = 5.0  # seconds between attempts to reach a lost member
PATIENCE = 600.0  # seconds after which a lost member is given up
# In steps. It is not 0, because sides of equal speed overtake each other, so simultaneous calls could disagree.
FAR_BEHIND = 10


class PartitionMerger:
    """Contacts lost members until one answers, and decides which side of the partition joins the other.

    Args:
        own: Returns a description of this side, with the keys "names", "steps", "address" and "is_joining".
        join: Called with the address of the other side if this side must join it.
    """

    def __init__(self, own: Callable[[], Message], join: Callable[[str], object]) -> None:
        self._own, self._join = own, join
        self._known: list[str] = []  # all past and present members, oldest first
        self._missed: dict[str, float] = {}  # address -> when it was lost
        self._parted: dict[str, int] = {}  # name of a lost member -> the step at which it was lost
        self._next = 0.0

    def members_changed(self, view: View, missed: Collection[Member]) -> None:
        """Record a membership change. `missed` lists the members that were lost without announcing their exit."""
        self._known += [name for name in view.names if name not in self._known]
        now = time.monotonic()
        self._missed.update({member.address: now for member in missed})
        self._parted |= {member.name: int(self._own()["steps"]) for member in missed}
        for member in view.members:
            self._missed.pop(member.address, None)

    def missed(self) -> dict[str, float]:
        """Return the seconds since each address was lost. Joiners get this, as one may be the last left to search."""
        now = time.monotonic()
        return {address: now - lost for address, lost in list(self._missed.items())}

    def hear_of(self, missed: Mapping[str, float]) -> None:
        """Add the lost addresses that another member reports."""
        now = time.monotonic()
        for address, seconds in missed.items():
            self._missed.setdefault(address, now - seconds)

    def take_over(self, before: PartitionMerger) -> None:
        """Keep what this island knew before it rejoined, in case the other side disappears too."""
        self._known, self._parted, now = before._known, before._parted, time.monotonic()
        self._missed = dict.fromkeys(before._missed, now)

    def seek(self) -> None:
        """Contact the next lost member in a thread, at most once per `SEEK` seconds."""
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
        """Reply to another side's message, and join that side if this one must."""
        mine = self._own_message()
        self._join_if_behind(mine, theirs)
        return mine

    def _call(self, address: str) -> None:
        with suppress(ConfigError, *BROKEN):
            if (link := open_link(address)) is not None:
                with closing(link):
                    link.send(CONTROL, 0, encode_message(mine := self._own_message()))
                    answer = decode_message(link.receive().body)
                if answer["kind"] == "side":
                    self._join_if_behind(mine, answer)

    def _own_message(self) -> Message:
        return {"kind": "side", "known": self._known, "parted": dict(self._parted), **self._own()}

    def _join_if_behind(self, mine: Message, theirs: Message) -> None:
        if joins(mine, theirs):
            address = str(theirs["address"])
            self._missed[address] = time.monotonic()  # until it is in a view with this island
            self._join(address)


def joins(mine: Message, theirs: Message) -> bool:
    """Return whether the side `mine` must join the side `theirs`. This is true for at most one of the two."""
    ours, others = set(mine["names"]), set(theirs["names"])
    if ours & others:
        return False  # the membership is changing
    if theirs.get("is_joining"):
        return False  # it was behind a moment ago, and may have caught up since
    if not (others & set(mine["known"]) or ours & set(theirs["known"])):
        return (int(theirs["steps"]), str(theirs["address"])) > (int(mine["steps"]), str(mine["address"]))
    if _is_ahead(mine, theirs) or _is_ahead(theirs, mine):
        return _is_ahead(theirs, mine)
    if len(ours) != len(others):
        return len(ours) < len(others)
    both = ours | others
    history = max(mine["known"], theirs["known"], key=lambda known: (len(both & set(known)), known))
    return next(name for name in history if name in both) in others


def _is_ahead(side: Message, other: Message) -> bool:
    """Return whether a side is many steps further than the other, and has trained more since they split."""
    steps, other_steps = int(side["steps"]), int(other["steps"])
    partings = [side.get("parted", {}).get(name) for name in other["names"]]
    partings += [other.get("parted", {}).get(name) for name in side["names"]]
    split = min([steps, other_steps, *(int(step) for step in partings if step is not None)])
    has_trained_more = (steps - split) * len(side["names"]) > (other_steps - split) * len(other["names"])
    return steps - other_steps > FAR_BEHIND and has_trained_more
