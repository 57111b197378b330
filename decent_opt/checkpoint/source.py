"""Choose the saved replicas that a rank reads.

same number of ranks             its own state, bit-exact
only the average was saved       the average
different number of replicas     the mean of all replicas, of which each rank reads some (`resized`)
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, cast

from decent_opt.checkpoint.files import parts_in
from decent_opt.checkpoint.layout import RankLayout
from decent_opt.checkpoint.replica import Replica
from decent_opt.checkpoint.transfer import Found
from decent_opt.communication import Transport


class Source(NamedTuple):
    """The parts from which a rank reads one saved replica.

    Attributes:
        parts: The ranks whose parts are needed.
        home: The one among them whose rank-local state is used.
    """

    parts: Sequence[int]
    home: int

    def open(self, folder: Path, found: Found, here: RankLayout | None) -> Replica:
        """Open the replica. Raises `ConfigError` if it cannot be read."""
        return Replica(folder, found.ranks, self.parts, self.home, here)


def goes_on(found: Found, here: RankLayout) -> bool:
    """Return whether each rank can resume from its own part."""
    if found.ranks != here.ranks:
        return False
    if not found.about.machines:  # earlier releases could resume only this way
        return True
    whole = not found.about.cuts and not here.cuts
    return whole or (bool(found.about.cuts and here.cuts) and here.replicas == saved_replicas(found))


def saved_replicas(found: Found) -> list[list[int]]:
    """Return the ranks of each saved replica."""
    return found.about.replicas(found.ranks)


def source_of(index: int, found: Found, here: RankLayout) -> Source:
    """Return the source of the saved replica with the given index, modulo the number of replicas."""
    saved = saved_replicas(found)
    ranks = saved[index % len(saved)]
    home = ranks[here.place % len(ranks)]
    same_shards = bool(here.cuts) and len(ranks) == len(here.replica)
    in_one_part = (same_shards or not found.about.cuts) and not found.about.shard_state
    return Source([home] if in_one_part else ranks, home)


def first_there(found: Found, here: RankLayout) -> Source:
    """Return the saved replica with this rank's replica index, or the next one that some machine still has."""
    every = [source_of(here.index + step, found, here) for step in range(len(saved_replicas(found)))]
    return next((source for source in every if found.parts.issuperset(source.parts)), every[0])


def share_of(folder: Path, found: Found, here: RankLayout, across: Transport) -> list[Source]:
    """Return the replicas that this rank reads. Each goes to a rank that has it locally, if any does. Collective."""
    have = cast("list[set[int]]", across.gather(set(parts_in(folder).get(found.ranks, ()))))
    shares = []
    for index in range(len(saved_replicas(found))):
        source = source_of(index, found, here)
        readers = [rank for rank, parts in enumerate(have) if parts.issuperset(source.parts)] or range(across.size)
        if readers[index % len(readers)] == across.rank:
            shares.append(source)
    return shares
