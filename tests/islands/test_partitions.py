"""Which side rejoins the other after a network partition."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest

from decent_opt.islands.partitions import PartitionMerger, joins
from decent_opt.islands.views import Member


def side(names: str, known: str, steps: int = 5, address: str = "a:1", **parted: int) -> dict[str, Any]:
    return {"names": list(names), "known": list(known), "steps": steps, "address": address, "parted": parted}


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (side("c", "abc"), side("ab", "abc")),  # the smaller one
        (side("b", "ab"), side("a", "ab")),  # without the oldest member
        (side("b", "ab", steps=48), side("a", "ab", steps=45)),  # also if it is a little ahead
        (side("a", "ab", steps=45), side("b", "ab", steps=316)),  # the oldest member was paused
        (side("x", "x", steps=3), side("a", "ab", steps=90)),  # another run, which has just begun
        (side("x", "", address="a:1"), side("a", "", address="a:2")),  # equal in all: by the address
        (side("de", "de", steps=3), side("c", "abc", steps=90)),  # they have met, but only in earlier lives
        (side("c", "abc", steps=9), side("ade", "ade", steps=3)),  # a joiner of that side knows less
        (side("ab", "abc", steps=1045, c=1045), side("c", "abc", steps=1316, a=1044)),  # the larger side was paused
        (side("ab", "abc", steps=1100, c=1000), side("c", "abc", steps=1316)),  # or is much slower
        (side("ade", "ade", steps=3), side("c", "abc", steps=90)),  # or does not know when they split
        (side("c", "abc", steps=1150, a=1000), side("ab", "abc", steps=1100)),  # faster, but has trained less
        (side("c", "abc", steps=1005, a=1000), side("ab", "abc", steps=1000)),  # only a little ahead
    ],
)
def test_one_side_joins_and_the_other_does_not(one: dict[str, Any], other: dict[str, Any]) -> None:
    assert joins(one, other) and not joins(other, one)


@pytest.mark.parametrize(("steps_alone", "rejoins"), [(1150, True), (1250, False)])
def test_an_island_compares_the_training_since_it_lost_the_others(steps_alone: int, rejoins: bool) -> None:
    own, joined = {"names": ["c"], "steps": 1000, "address": "c:1"}, []
    merger = PartitionMerger(lambda: own, joined.append)
    alone = SimpleNamespace(names=["c"], members=[Member("c", "c:1")])
    merger.members_changed(alone, [Member("a", "a:1"), Member("b", "b:1")])  # type: ignore[arg-type]
    own["steps"] = steps_alone
    others = side("ab", "abc", steps=1100)
    assert joins(others, merger.meet(others)) != rejoins
    assert joined == ["a:1"] * rejoins


def test_sides_never_both_join() -> None:
    draw = random.Random(0)
    merges = 0
    for _ in range(3000):
        names = draw.sample("abcdefgh", 6)
        cut = draw.randint(1, 5)
        known = [draw.sample("abcdefgh", draw.randint(0, 8)) for _ in range(2)]
        one = side("".join(names[:cut]), "".join(known[0]), draw.choice([0, 1, 10, 11, 99]), "a:1")
        other = side("".join(names[cut:]), "".join(known[1]), draw.choice([0, 1, 10, 11, 99]), "a:2")
        one["parted"], other["parted"] = ({name: draw.randint(0, 99) for name in past} for past in known)
        assert not (joins(one, other) and joins(other, one))
        merges += joins(one, other) or joins(other, one)
    assert merges == 3000  # one of them always does
    assert not joins(side("ab", "ab"), side("bc", "abc"))  # the members are just changing
    assert not joins(side("c", "abc"), side("ab", "abc") | {"is_joining": True})
