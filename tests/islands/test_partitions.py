"""Which side rejoins the other after a network partition."""

from __future__ import annotations

import random
from typing import Any

import pytest

from decent_opt.islands.partitions import joins


def side(names: str, known: str, steps: int = 5, address: str = "a:1") -> dict[str, Any]:
    return {"names": list(names), "known": list(known), "steps": steps, "address": address}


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
        (side("c", "abc", steps=90), side("ade", "ade", steps=3)),  # a joiner of that side knows less
    ],
)
def test_one_side_joins_and_the_other_does_not(one: dict[str, Any], other: dict[str, Any]) -> None:
    assert joins(one, other) and not joins(other, one)


def test_sides_never_both_join() -> None:
    draw = random.Random(0)
    merges = 0
    for _ in range(3000):
        names = draw.sample("abcdefgh", 6)
        cut = draw.randint(1, 5)
        known = [draw.sample("abcdefgh", draw.randint(0, 8)) for _ in range(2)]
        one = side("".join(names[:cut]), "".join(known[0]), draw.choice([0, 1, 10, 11, 99]), "a:1")
        other = side("".join(names[cut:]), "".join(known[1]), draw.choice([0, 1, 10, 11, 99]), "a:2")
        assert not (joins(one, other) and joins(other, one))
        merges += joins(one, other) or joins(other, one)
    assert merges == 3000  # one of them always does
    assert not joins(side("ab", "ab"), side("bc", "abc"))  # the members are just changing
