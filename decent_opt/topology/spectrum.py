"""How fast a topology reaches consensus: the two properties of W that the convergence theory uses.

    rho  = 1 - ||W - J||_2      spectral gap: a round shrinks the distance to the average by 1 - rho
    beta = ||I - W||_2          how far a round can move a worker; sets the step size of compressed gossip

J = 11^T / n, and the 2-norm is the largest singular value, also for directed graphs. A schedule is evaluated over its
whole period, since one round of the one-peer exponential graph barely contracts, whereas log2 n rounds are exact:

    1 - rho = ||prod_r (W_r - J)||_2 ^ (1 / period)
"""

from __future__ import annotations

from functools import reduce

import numpy as np

from decent_opt.topology.base import Topology

# A period that is exact in theory differs from J by about 1e-16 in float64. Its root must not be mistaken for slow
# mixing: (1e-16)^(1/7) = 0.005.
_ROUNDING = 1e-13


def spectral_gap(topology: Topology) -> float:
    """Return the spectral gap rho, which is 1.0 if one period averages exactly and near 0 if mixing is slow."""
    J = np.full((topology.size, topology.size), 1 / topology.size)
    deviations = (topology.matrix(round) - J for round in range(topology.period))
    over_a_period = float(np.linalg.norm(reduce(lambda product, D: D @ product, deviations), 2))
    return 1.0 - over_a_period ** (1 / topology.period) if over_a_period > _ROUNDING else 1.0


def beta(topology: Topology) -> float:
    """Return the maximum of ||I - W||_2 over the rounds."""
    identity = np.eye(topology.size)
    return max(float(np.linalg.norm(identity - topology.matrix(r), 2)) for r in range(topology.period))


def rounds_to_reduce(topology: Topology, factor: float = 100.0) -> int:
    """Return the number of rounds after which the consensus distance has shrunk by `factor`, from any starting point.

    ||prod_r (W_r - J)||_2 never increases, so a binary search over the powers 1, 2, 4, ... of one period's product
    finds the number of whole periods. The remaining rounds are then added one at a time.
    """
    J = np.full((topology.size, topology.size), 1 / topology.size)
    deviations = [topology.matrix(round) - J for round in range(topology.period)]
    powers = [reduce(lambda product, D: D @ product, deviations)]
    while np.linalg.norm(powers[-1], 2) > 1 / factor:
        powers.append(powers[-1] @ powers[-1])
    reached, rounds = np.eye(topology.size) - J, 0
    for i in reversed(range(len(powers) - 1)):
        further = powers[i] @ reached
        if np.linalg.norm(further, 2) > 1 / factor:
            reached, rounds = further, rounds + 2**i * topology.period
    while np.linalg.norm(reached, 2) > 1 / factor:
        reached, rounds = deviations[rounds % topology.period] @ reached, rounds + 1
    return rounds
