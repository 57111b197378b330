"""The consensus step size that is proved to work, and its proved rate (Choco-Gossip, arXiv 1902.00340, Theorem 2).

    rho   = 1 - max(|lambda_2|, |lambda_n|) of W         beta = ||I - W||_2        delta of the compressor
    gamma = rho delta / (16 rho + rho^2 + 4 beta^2 + 2 rho beta^2 - 8 rho delta)
    E e_{r+1} <= (1 - alpha) e_r,   alpha = rho^2 delta / 82,   e = ||X - Xbar||^2 + ||X - Xhat||^2

for rounds of gossip alone, with e taken between sending and mixing: in the order of the paper that is at the end of a
round. W has to be symmetric, doubly stochastic and the same in every round. Both numbers are far on the safe side:
measured, gamma may be 30 to 500 times larger (docs/compression.md).

The order of the paper has a limit of its own, whatever the compressor: see `stale_gamma`.
"""

from __future__ import annotations

import numpy as np

from decent_opt.errors import ConfigError
from decent_opt.topology import Topology, beta, make_topology, spectral_gap
from decent_opt.topology.validation import is_symmetric

Mixing = Topology | np.ndarray
"""A topology of one matrix, or the matrix W itself."""


def choco_gamma(mixing: Mixing, delta: float) -> float:
    """The gamma of the theorem.

    Raises:
        ConfigError: W changes over the rounds, is not symmetric or not a mixing matrix; delta is not in (0, 1].
    """
    rho, b = _rho_and_beta(mixing, delta)
    return rho * delta / (16 * rho + rho**2 + 4 * b**2 + 2 * rho * b**2 - 8 * rho * delta)


def choco_rate(mixing: Mixing, delta: float) -> float:
    """The alpha of the theorem: a round takes this share of the error away, at least and on average.

    Raises:
        ConfigError: as for `choco_gamma`.
    """
    rho, _ = _rho_and_beta(mixing, delta)
    return rho**2 * delta / 82


def stale_gamma(mixing: Mixing) -> float:
    """The gamma that suits the copies of the last round, which the order of the paper mixes with.

    Say that the local steps of a round multiply a worker's distance to the average by m, in a direction where W has
    the eigenvalue lambda. Copies of the last round know nothing of m, so a round makes of the distance d

        d <- (m - gamma (1 - lambda)) d        where the fresh order makes    m (1 - gamma (1 - lambda)) d

    m is near 1 where the loss is flat and near 0 where the steps have converged. This gamma makes the worst factor
    over 0 <= m <= 1 smallest; beyond 1 / (1 - lambda_n) workers part in steep directions, ever faster:

        gamma = 1 / (2 - lambda_2 - lambda_n)

    Raises:
        ConfigError: W changes over the rounds, is not symmetric or not a mixing matrix.
    """
    topology = _fixed(mixing)
    if topology.size == 1:
        return 1.0
    eigenvalues = np.linalg.eigvalsh(topology.matrix(0))  # from lambda_n to lambda_1 = 1
    return float(1 / (2 - eigenvalues[-2] - eigenvalues[0]))


def late_gamma(topology: Topology, late: float) -> float:
    """The gamma that suits corrections which arrive after this share of a round's steps, 0 <= late <= 1.

    The steps until then have multiplied the distance by m^late, those after it by m^(1 - late); as in `stale_gamma`,

        d <- (m - gamma (1 - lambda) m^(1 - late)) d

    and this gamma, at most 1, makes the worst factor over 0 <= m <= 1 smallest. It is `stale_gamma` for late = 1. Where
    W changes or is directed, lambda_2 is taken as 0, and lambda_n as the smallest real part of all.
    """
    if topology.size == 1 or late == 0:
        return 1.0
    matrices = [topology.matrix(round) for round in range(topology.period)]
    smallest = min(float(np.linalg.eigvals(W).real.min()) for W in matrices)
    steady = len(matrices) == 1 and is_symmetric(matrices[0])
    second = float(np.linalg.eigvalsh(matrices[0])[-2]) if steady else 0.0

    def surplus(gamma: float) -> float:
        """By how much the slowest factor, at m = 1, is above the one that moves furthest beyond 0."""
        pull = gamma * (1 - smallest)
        m = min(1.0, (pull * (1 - late)) ** (1 / late))
        return 1 - gamma * (1 - second) - (pull * m ** (1 - late) - m)

    low, high = 0.0, 1.0
    if surplus(high) >= 0:
        return high
    for _ in range(50):
        middle = (low + high) / 2
        low, high = (middle, high) if surplus(middle) > 0 else (low, middle)
    return low


def _rho_and_beta(mixing: Mixing, delta: float) -> tuple[float, float]:
    if not 0 < delta <= 1:
        raise ConfigError(f"delta must be in (0, 1], got {delta!r}")
    topology = _fixed(mixing)
    return spectral_gap(topology), beta(topology)


def _fixed(mixing: Mixing) -> Topology:
    """A topology whose W is symmetric and the same in every round."""
    topology = make_topology(mixing, len(mixing)) if isinstance(mixing, np.ndarray) else mixing
    if topology.period > 1:
        raise ConfigError(
            f"topology must have the same mixing matrix in every round for the Choco-Gossip analysis, got "
            f'{topology.name} with {topology.period} different matrices. Use a static graph, such as "ring".'
        )
    W = topology.matrix(0)
    if not is_symmetric(W):
        name = "a custom matrix" if topology.name == "custom" else topology.name
        raise ConfigError(
            f"topology must have a symmetric mixing matrix for the Choco-Gossip analysis, got {name}, which is "
            'directed. Use an undirected graph, such as "ring", or set gamma explicitly.'
        )
    return topology
