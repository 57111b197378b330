"""Exponential graphs: worker k sends to the workers 1, 2, 4, ... ranks ahead of it.

With P the cyclic shift by one rank and tau = ceil(log2 n):

    static      W   = (I + P^1 + P^2 + P^4 + ... + P^(2^(tau-1))) / (tau + 1)
    one-peer    W_r = (I + P^(2^(r mod tau))) / 2

The static graph has spectral gap 2 / (1 + tau) for even n. The one-peer graph costs one message per round. If n is a
power of two, it reaches the exact average after tau rounds, one for each bit of the distance between two ranks. For
other n it converges but is never exact. The order of the hops is fixed, because random hops are not exact either. The
graphs are directed, but a mean of shifts is still doubly stochastic.
Source: Ying et al., "Exponential graph is provably efficient for decentralized deep training" (2021).
"""

from __future__ import annotations

import numpy as np


def static_exponential(size: int) -> np.ndarray:
    """Return W of the static graph, in which each worker receives from tau others in every round."""
    shifts = [np.eye(size), *(_shift(size, hop) for hop in _hops(size))]
    W: np.ndarray = np.mean(shifts, axis=0)
    return W


def one_peer_exponential(size: int) -> list[np.ndarray]:
    """Return the matrices of one cycle of the one-peer graph, with one hop per round."""
    return [(np.eye(size) + _shift(size, hop)) / 2 for hop in _hops(size) or [0]]


def _hops(size: int) -> list[int]:
    """Return 1, 2, 4, ..., 2^(tau-1). All are below n, so they lead to distinct workers other than the sender."""
    return [2**i for i in range((size - 1).bit_length())]


def _shift(size: int, hop: int) -> np.ndarray:
    """Return P^hop. Row k selects worker k - hop, so each worker sends `hop` ranks ahead."""
    return np.roll(np.eye(size), hop, axis=0)
