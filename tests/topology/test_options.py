"""Parsing of topology names with options, and its error messages."""

from __future__ import annotations

import re

import numpy as np
import pytest

from decent_opt.errors import ConfigError
from decent_opt.topology import make_topology


@pytest.mark.parametrize(
    "spec, same",
    [
        ("torus: 4x2 ", "torus:shape=4x2"),
        (" ring:", "ring"),
        ("ring:weights=metropolis", "ring"),
        ("base", "base:k=1"),
        ("base : k = 2", "base:k=2"),
        ("random-regular", "random-regular:degree=4,seed=0,weights=metropolis"),
        ("random-regular:seed=07", "random-regular:seed=7"),
        ("hierarchical:group=4", "hierarchical:inner=complete,links=1,group=4,outer=ring"),
        ("hierarchical:group=4,outer=base:k=2", "hierarchical:outer=base:k=2,group=4"),
    ],
)
def test_spaces_order_and_defaults_make_no_difference(spec, same):
    one, other = make_topology(spec, 8), make_topology(same, 8)
    assert one.name == spec.strip()
    assert one.period == other.period
    for r in range(one.period):
        np.testing.assert_array_equal(one.matrix(r), other.matrix(r))


@pytest.mark.parametrize(
    "spec, size, sentence",
    [
        ("", 4, "must be a known name, got ''; use one of ring, complete"),
        ("rign", 4, "must be a known name, got 'rign'; use one of ring, complete"),
        ("tours:4x8", 32, "must be a known name, got 'tours'; use one of ring, complete"),
        ("ring:degree=4", 8, "ring has no option 'degree'; ring takes weights= (metropolis or uniform)"),
        ("ring:4", 8, "form key=value, got '4'; ring takes weights= (metropolis or uniform)"),
        ("ring:weights=fast", 8, "weights of ring must be metropolis or uniform, got 'fast'"),
        ("complete:k=1", 8, "complete has no option 'k'; complete takes no options"),
        ("exponential:2", 8, "form key=value, got '2'; exponential takes no options"),
        ("torus:4", 8, "shape of torus must be rows x columns, such as 4x8, got '4'"),
        ("torus:0x8", 8, "shape of torus must be rows x columns, such as 4x8, got '0x8'"),
        ("torus:4*2", 8, "shape of torus must be rows x columns, such as 4x8, got '4*2'"),
        ("torus:2x4,4x2", 8, "option shape of torus must be given only once"),
        ("torus:4x8", 16, "torus must have rows x columns = 16 workers, got 4x8 = 32"),
        ("base:k=0", 8, "k of base must be an integer >= 1, got '0'"),
        ("base:k=-1", 8, "k of base must be an integer >= 1, got '-1'"),
        ("base:k=1.5", 8, "k of base must be an integer >= 1, got '1.5'"),
        ("base:k=", 8, "k of base must be an integer >= 1, got ''"),
        ("base:k=\u0663", 8, "k of base must be an integer >= 1, got '\u0663'"),
        ("base:k=1,,", 8, "form key=value, got ''; base takes k= (an integer >= 1)"),
        ("base:k=1,k=1", 8, "option k of base must be given only once"),
        ("base:2", 8, "form key=value, got '2'; base takes k= (an integer >= 1)"),
        ("base:k=" + "9" * 5000, 8, "k of base must be an integer >= 1, got '999"),
        ("random-regular:degree=8", 8, "degree of random-regular must be from 2 to 7 to connect 8 workers, got 8"),
        ("random-regular:degree=1", 8, "degree of random-regular must be from 2 to 7 to connect 8 workers, got 1"),
        ("random-regular:degree=1", 1, "degree of random-regular must be 0 to connect 1 workers, got 1"),
        ("random-regular:degree=3", 9, "must have an even size x degree, got 9 x 3; use degree=2"),
        ("random-regular:seed=-1", 8, "seed of random-regular must be an integer >= 0, got '-1'"),
        ("hierarchical", 8, "option group, which must be an integer >= 1; for example, use hierarchical:group=4"),
        ("hierarchical:group=3", 8, "must divide the 8 workers into equal hosts, got 3; use one of 1, 2, 4, 8"),
        ("hierarchical:group=2,links=3", 8, "links of hierarchical must be at most the group size (2), got 3"),
        (
            "hierarchical:group=2,inner=rnig",
            8,
            "hierarchical cannot use inner=rnig: inner must be a known name, got 'rnig'; use one of ring",
        ),
        (
            "hierarchical:group=2,outer=base:k=0",
            8,
            "hierarchical cannot use outer=base:k=0: outer option k of base must be an integer",
        ),
        (
            "hierarchical:group=2,outer=torus:3x2",
            8,
            "cannot use outer=torus:3x2: outer torus must have rows x columns = 4 workers, got 3x2 = 6",
        ),
    ],
)
def test_unparsable_options_raise(spec, size, sentence):
    with pytest.raises(ConfigError, match="^topology .*" + re.escape(sentence)):
        make_topology(spec, size)
