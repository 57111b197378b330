"""Communication topologies: which workers mix in each round, and with which weights.

    x_k <- sum_j W[k, j] x_j        row k of W holds the weights of receiver k

`make_topology` converts a name, a matrix, a graph or a custom object to a `Topology`, which provides W, the peers and
the period. This package is only data and linear algebra, independent of processes, devices and messages.
"""

from __future__ import annotations

from decent_opt.topology.base import Peers, Topology
from decent_opt.topology.factory import make_topology
from decent_opt.topology.spectrum import beta, spectral_gap

__all__ = ["Peers", "Topology", "beta", "make_topology", "spectral_gap"]
