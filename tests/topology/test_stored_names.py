"""Checkpoints store a topology by name, so every name must keep the matrices that it had in 0.6.0."""

from __future__ import annotations

import hashlib

import numpy as np
import pytest

from decent_opt.topology import make_topology
from decent_opt.topology.factory import NAMES

DIGESTS = {
    "auto": "6f62120a71da",
    "base": "86cff4a1cd68",
    "base:k=2": "6405fec21efc",
    "complete": "d47a44a445a1",
    "exponential": "b0c0be2ae50d",
    "hierarchical:group=2": "5fcbdb958beb",
    "hypercube": "39cf899ca0d8",
    "one-peer-exponential": "858992ee3ca3",
    "one-peer-hypercube": "f195643b4177",
    "path": "d689d0a31f14",
    "ring": "cd9cd0ba1e14",
    "star": "790e8d3b10e0",
    "star:weights=uniform": "790e8d3b10e0",
    "torus": "d10412751c88",
}


@pytest.mark.parametrize("spec", DIGESTS)
def test_name_keeps_its_matrices(spec: str) -> None:
    digest = hashlib.sha256()
    for size in (4, 16) if "hypercube" in spec else (4, 6, 14, 16):
        topology = make_topology(spec, size)
        weights = np.array([topology.matrix(round) for round in range(topology.period)])
        digest.update(np.rint(1e9 * weights).astype("<i8").tobytes())  # The last bits depend on the order of sums.
    assert digest.hexdigest()[:12] == DIGESTS[spec]


def test_every_name_is_pinned() -> None:
    # The random graph is drawn by networkx, whose version the user chooses.
    assert set(NAMES) == {spec.partition(":")[0] for spec in DIGESTS} | {"random-regular"}
