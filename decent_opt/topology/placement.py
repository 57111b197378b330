"""Assign workers to the nodes of a graph.

The graphs assume that ranks are numbered host by host, as in torchrun. Rings, paths, the rows of a torus and
hierarchical graphs then keep most edges inside a machine. If a launcher assigns ranks round-robin (rank r on host r mod
h, as `mpirun --map-by node` does), `permute` restores this locality:

    order = sorted(range(n), key=lambda rank: (host_of[rank], rank))
    permute(make_topology("ring", n), order)
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decent_opt.errors import ConfigError
from decent_opt.topology.base import CyclicTopology, Topology


def permute(topology: Topology, order: Sequence[int]) -> CyclicTopology:
    """Return the same graph with worker `order[i]` at node i. The spectral gap does not change."""
    places = [int(rank) for rank in order]
    if sorted(places) != list(range(topology.size)):
        raise ConfigError(
            f"order must list each rank from 0 to {topology.size - 1} once, got {len(places)} ranks: {places[:8]}"
        )
    place_of = np.argsort(places)
    matrices = [topology.matrix(r)[np.ix_(place_of, place_of)] for r in range(topology.period)]
    return CyclicTopology(matrices, f"{topology.name}, permuted")
