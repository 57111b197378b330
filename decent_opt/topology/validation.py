"""Validate a cycle of mixing matrices.

1. Each W must be doubly stochastic: no weight is negative, and every row and column sums to 1. A round then preserves
   the workers' average (columns) and does not rescale parameters on which they agree (rows).
2. Repeated rounds must reach consensus: the product of enough matrices has no zero entry. For doubly stochastic
   matrices this is equivalent to convergence to J = 11^T / n (Perron-Frobenius). It depends only on which entries are
   positive, so it is checked exactly, without eigenvalues or tolerances.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

import numpy as np

from decent_opt.errors import ConfigError

# Sums of float64 weights are accurate to 1e-15. A row that sums to 1 + e scales the model by (1 + e)^rounds, which for
# e = 1e-8 is 1 % after a million rounds. Rounded weights and float32 weights (3 * 1/3 is 1 + 3e-8) are rejected.
SUM_TOLERANCE = 1e-8


def check_doubly_stochastic(matrices: Sequence[np.ndarray]) -> None:
    """Raise a `ConfigError` that names the first invalid matrix, row, column or entry."""
    if not matrices:
        raise ConfigError("topology must have at least one round, got no matrices")
    for round, W in enumerate(matrices):
        name = "W" if len(matrices) == 1 else f"W of round {round}"
        if W.ndim != 2 or W.shape[0] != W.shape[1] or W.size == 0:
            raise ConfigError(f"topology matrix {name} must be square, got shape {W.shape}")
        if W.shape != matrices[0].shape:
            raise ConfigError(
                f"topology must have the same number of workers in every round, got {len(W)} in {name} and "
                f"{len(matrices[0])} in W of round 0"
            )
        for wrong, allowed in ((~np.isfinite(W), "finite"), (W < 0, "at least 0")):
            if wrong.any():
                k, j = np.argwhere(wrong)[0]
                raise ConfigError(f"topology weights must be {allowed}, got {W[k, j]} at [{k}, {j}] of {name}")
        for line, sums in (("row", W.sum(axis=1)), ("column", W.sum(axis=0))):
            k = np.abs(sums - 1).argmax()
            if abs(sums[k] - 1) > SUM_TOLERANCE:
                raise ConfigError(
                    f"topology weights must sum to 1 within {SUM_TOLERANCE:g} in every row and column, got "
                    f"{sums[k]:.10g} in {line} {k} of {name}; compute the weights in float64"
                )


def is_symmetric(W: np.ndarray) -> bool:
    """Return whether W is symmetric within `SUM_TOLERANCE`."""
    return bool(np.allclose(W, W.T, rtol=0, atol=SUM_TOLERANCE))


def check_consensus(matrices: Sequence[np.ndarray]) -> None:
    """Raise a `ConfigError` if these matrices never lead to consensus."""
    linked = reduce(np.logical_or, (W > 0 for W in matrices))
    unreached = np.flatnonzero(~_reached_from_worker_0(linked))
    if len(unreached):
        raise ConfigError(
            f"topology must be connected, got no path between worker 0 and worker {unreached[0]} "
            f"({len(unreached)} of {len(linked)} workers are unreachable)"
        )
    everyone_keeps_a_share = all(W.diagonal().all() for W in matrices)  # then connectivity is sufficient
    if not everyone_keeps_a_share and not _fills_up(matrices):
        raise ConfigError(
            "topology must converge to consensus, got one that circulates parameters without ever mixing all of them; "
            "give every worker a positive self-weight (the diagonal of W)"
        )


def _reached_from_worker_0(linked: np.ndarray) -> np.ndarray:
    """Return a mask of the workers that are reachable from worker 0.

    One direction is sufficient: the weight that flows into any set of workers equals the weight that flows out, so
    reachability is mutual.
    """
    reached: np.ndarray = np.arange(len(linked)) == 0
    frontier = reached
    while frontier.any():
        frontier = linked[frontier].any(axis=0) & ~reached
        reached = reached | frontier
    return reached


def _fills_up(matrices: Sequence[np.ndarray]) -> bool:
    """Return whether some power of one period's product has only positive entries.

    It is sufficient to test the power n^2 - 2n + 2 (Wielandt 1950) or any larger one, so square 2 log2 n times.
    """
    product = reduce(lambda product, W: _pattern(W @ product), matrices, np.eye(len(matrices[0])))
    for _ in range(2 * len(product).bit_length()):
        product = _pattern(product @ product)
    return bool(product.all())


def _pattern(W: np.ndarray) -> np.ndarray:
    """Return 1.0 where W is positive and 0.0 elsewhere. Products of such patterns never underflow."""
    return np.where(W > 0, 1.0, 0.0)
