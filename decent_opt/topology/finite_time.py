"""Finite-time topologies, in which every worker holds the exact average after one period.

One-peer hypercube, n = 2^tau: in round r worker k pairs with k XOR 2^(r mod tau), W_r = (I + X_r) / 2.

Hyper-hypercube, n = n_1 ... n_L with every n_l <= k + 1: write the rank in the mixed base n_1, ..., n_L; in round l
the n_l workers that differ only in digit l average with each other. This takes L rounds with at most k neighbors.

Simple Base-(k+1), any n: write n in base k + 1 and give each non-zero digit a part of the workers,

    n = a_1 (k+1)^p_1 + ... + a_L (k+1)^p_L,     p_1 > ... > p_L,     part l = a_l pieces of (k+1)^p_l workers

1. Every part averages internally with its hyper-hypercube. The largest part takes m_1 rounds.
2. Part 1 passes its mean to the rest: each worker v of the parts 2 ... L pairs with one worker of every piece of
   part 1, with weight w = N_1 / (a_1 N), where N_1 is the size of part 1 and N that of it and all later parts. Now v
   holds (1 - N_1/N) x_v + (N_1/N) mean_1, and every piece has the average of all, though unevenly spread.
3. Each piece of part 1 averages internally again, in p_1 rounds, while part 2 does step 2 with parts 3 ... L.

This takes m_1 + 1 + p_1 rounds. Base-(k+1): take the largest divisor s of n whose prime factors are all <= k + 1, and
build the simple graph on groups of n / s workers and a hyper-hypercube across the groups. Use this or the simple graph
on all workers, whichever needs fewer rounds.

Workers without a partner in a round stay idle, since messages between identical replicas would waste bandwidth.
Source: Takezawa et al., "Beyond exponential graph: communication-efficient topologies for decentralized learning via
finite-time convergence" (2023), arXiv 2305.11420.
"""

from __future__ import annotations

from functools import lru_cache
from math import prod

import numpy as np

from decent_opt.topology.graphs import check_power_of_two


def one_peer_hypercube(size: int) -> list[np.ndarray]:
    """Return the one-peer hypercube's matrices. Unlike the one-peer exponential graph's, they are symmetric."""
    check_power_of_two("one-peer-hypercube", size)
    return hyper_hypercube(size, k=1) or []


def hyper_hypercube(size: int, k: int) -> list[np.ndarray] | None:
    """Return one matrix per digit of the rank, lowest first, or None if `size` has a prime factor above k + 1."""
    factors = _factors(size, min(k + 1, size))
    if factors is None:
        return None
    if not factors:
        return [np.eye(1)]
    # (higher digits) x (this digit) x (lower digits): only the middle factor of the Kronecker product mixes
    return [
        np.kron(np.kron(np.eye(prod(factors[i + 1 :])), np.full((f, f), 1 / f)), np.eye(prod(factors[:i])))
        for i, f in enumerate(factors)
    ]


def simple_base(size: int, k: int) -> list[np.ndarray]:
    """Return the Simple Base-(k+1) graph, which is exact for any size with at most k neighbors per round."""
    smooth = hyper_hypercube(size, k)
    if smooth is not None:
        return smooth
    parts = _parts(size, k + 1)
    averages = [hyper_hypercube(digit * piece, k) or [] for digit, piece in parts]
    again = [hyper_hypercube(piece, k) or [] for _, piece in parts]
    start = np.cumsum([0, *(digit * piece for digit, piece in parts)])
    rounds = []
    for r in range(len(averages[0])):
        W = np.eye(size)
        for part, schedule in enumerate(averages):
            if r < len(schedule):
                W[start[part] : start[part + 1], start[part] : start[part + 1]] = schedule[r]
        rounds.append(W)
    for r in range(1 + len(again[0])):
        W = _hand_over(size, start, r, *parts[r]) if r < len(parts) - 1 else np.eye(size)
        for part in range(min(r, len(parts) - 1)):  # the last part needs no further averaging
            digit, _ = parts[part]
            if r - part - 1 < len(again[part]):
                inside = np.kron(np.eye(digit), again[part][r - part - 1])
                W[start[part] : start[part + 1], start[part] : start[part + 1]] = inside
        rounds.append(W)
    return rounds


def base(size: int, k: int) -> list[np.ndarray]:
    """Return the Base-(k+1) graph: the shorter of the simple graph and one that factors out the small primes."""
    simple = simple_base(size, k)
    smooth = _smooth_part(size, k + 1)
    if smooth in (1, size):
        return simple
    # group g holds the workers g * rest ... (g + 1) * rest - 1
    rest = size // smooth
    inside = [np.kron(np.eye(smooth), W) for W in simple_base(rest, k)]
    across = [np.kron(W, np.eye(rest)) for W in hyper_hypercube(smooth, k) or []]
    return min(simple, inside + across, key=len)


def _hand_over(size: int, start: np.ndarray, part: int, digit: int, piece: int) -> np.ndarray:
    """Return W of step 2 for one part: the i-th worker of the later parts pairs with the i-th of each piece."""
    first, rest, everyone = start[part], start[part + 1], size - start[part]
    weight = digit * piece / (digit * everyone)
    W = np.eye(size)
    for i, v in enumerate(range(rest, size)):
        for u in range(first + i, rest, piece):
            W[u, v] = W[v, u] = weight
            W[u, u] = 1 - weight
        W[v, v] = 1 - digit * weight
    return W


@lru_cache(maxsize=1024)
def _factors(size: int, largest: int) -> tuple[int, ...] | None:
    """Factorize `size` into as few factors from 2 to `largest` as possible, or return None if that is impossible."""
    if size == 1:
        return ()
    best: tuple[int, ...] | None = None
    for f in range(min(largest, size), 1, -1):
        others = _factors(size // f, f) if size % f == 0 else None
        if others is not None and (best is None or len(others) + 1 < len(best)):
            best = f, *others
    return best


def _parts(size: int, base: int) -> list[tuple[int, int]]:
    """Return (digit, power) for each nonzero digit of `size` in this base, highest first."""
    parts, power = [], 1
    while size:
        size, digit = divmod(size, base)
        if digit:
            parts.append((digit, power))
        power *= base
    return parts[::-1]


def _smooth_part(size: int, largest: int) -> int:
    """Return the largest divisor of `size` whose prime factors are all at most `largest`."""
    rest = size
    for f in range(2, min(largest, size) + 1):
        while rest % f == 0:
            rest //= f
    return size // rest
