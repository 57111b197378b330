"""The provably stable consensus step size and its convergence rate (Choco-Gossip, arXiv 1902.00340, Theorem 2).

    rho   = 1 - max(|lambda_2|, |lambda_n|) of W         beta = ||I - W||_2        delta of the compressor
    gamma = rho delta / (16 rho + rho^2 + 4 beta^2 + 2 rho beta^2 - 8 rho delta)
    E e_{r+1} <= (1 - alpha) e_r,   alpha = rho^2 delta / 82,   e = ||X - Xbar||^2 + ||X - Xhat||^2

This holds for gossip without training steps. e is measured between sending and mixing, which with `order="paper"` is
the end of a round. W must be symmetric, doubly stochastic and the same in every round. Both values are very
conservative: in experiments, gamma can be 30 to 500 times larger (decent_opt/local_steps/README.md).

`order="paper"` has a further stability limit that does not depend on the compressor; see `stale_gamma`.
"""

from __future__ import annotations

import numpy as np

from decent_opt.errors import ConfigError
from decent_opt.topology import Topology, beta, make_topology, spectral_gap
from decent_opt.topology.validation import is_symmetric

Mixing = Topology | np.ndarray
"""A static topology, or its mixing matrix W."""


def choco_gamma(mixing: Mixing, delta: float) -> float:
    """Return the consensus step size gamma for which Choco-Gossip is proved to converge.

    Raises:
        ConfigError: If W is time-varying, asymmetric or not a mixing matrix, or if delta is not in (0, 1].
    """
    rho, b = _rho_and_beta(mixing, delta)
    return rho * delta / (16 * rho + rho**2 + 4 * b**2 + 2 * rho * b**2 - 8 * rho * delta)


def choco_rate(mixing: Mixing, delta: float) -> float:
    """Return Choco-Gossip's proved rate alpha: each round reduces the expected error by at least this fraction.

    Raises:
        ConfigError: In the same cases as `choco_gamma`.
    """
    rho, _ = _rho_and_beta(mixing, delta)
    return rho**2 * delta / 82


def stale_gamma(mixing: Mixing) -> float:
    """Return the best gamma for `order="paper"`, which mixes with the public copies of the previous round.

    Suppose that a round's local steps multiply a worker's distance d from the average by m, in a direction where W has
    the eigenvalue lambda. The previous round's copies do not reflect these steps, so one round gives

        d <- (m - gamma (1 - lambda)) d        instead of the fresh order's    m (1 - gamma (1 - lambda)) d

    m is near 1 where the loss is flat, and near 0 where the local steps have converged. For gamma above
    1 / (1 - lambda_n), workers diverge exponentially in steep directions. The worst factor over 0 <= m <= 1 is
    minimized by

        gamma = 1 / (2 - lambda_2 - lambda_n)

    Raises:
        ConfigError: If W is time-varying, asymmetric or not a mixing matrix.
    """
    topology = _fixed(mixing)
    if topology.size == 1:
        return 1.0
    eigenvalues = np.linalg.eigvalsh(topology.matrix(0))  # from lambda_n to lambda_1 = 1
    return float(1 / (2 - eigenvalues[-2] - eigenvalues[0]))


def late_gamma(topology: Topology, late: float) -> float:
    """Return the best gamma for corrections that are delayed by the fraction `late` of a round's steps, 0 <= late <= 1.

    The steps before the correction multiply the distance by m^late, and those after it by m^(1 - late). As in
    `stale_gamma`,

        d <- (m - gamma (1 - lambda) m^(1 - late)) d

    and the result, at most 1, minimizes the worst factor over 0 <= m <= 1. It equals `stale_gamma` for late = 1. If W
    is time-varying or directed, lambda_2 is taken as 0, and lambda_n as the smallest real part of any eigenvalue.
    """
    if topology.size == 1 or late == 0:
        return 1.0
    matrices = [topology.matrix(round) for round in range(topology.period)]
    smallest = min(float(np.linalg.eigvals(W).real.min()) for W in matrices)
    steady = len(matrices) == 1 and is_symmetric(matrices[0])
    second = float(np.linalg.eigvalsh(matrices[0])[-2]) if steady else 0.0

    def surplus(gamma: float) -> float:
        """Return the slowest factor, at m = 1, minus the magnitude of the most negative one."""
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
    """Return `mixing` as a topology, after checking that its W is symmetric and the same in every round."""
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
