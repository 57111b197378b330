"""Communication topologies: which workers mix in each round, and with which weights.

    x_k <- sum_j W[k, j] x_j        row k of W holds the weights of receiver k

`make_topology` converts a name, a matrix, a graph or a custom object to a `Topology`, which provides W, the peers and
the period. This package is only data and linear algebra, independent of processes, devices and messages.
"""

from __future__ import annotations

from decent_opt.topology.base import CyclicTopology, Peers, Topology, permute
from decent_opt.topology.factory import NAMES, TopologySpec, make_topology
from decent_opt.topology.spectrum import beta, consensus_factor, rounds_to_reduce, spectral_gap
from decent_opt.topology.weights import fastest_mixing, metropolis_hastings, uniform_weights

__all__ = [
    "NAMES",
    "CyclicTopology",
    "Peers",
    "Topology",
    "TopologySpec",
    "beta",
    "consensus_factor",
    "fastest_mixing",
    "make_topology",
    "metropolis_hastings",
    "permute",
    "rounds_to_reduce",
    "spectral_gap",
    "uniform_weights",
]
