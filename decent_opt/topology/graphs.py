"""The built-in undirected graphs. `weights.py` assigns their mixing weights.

Rings, paths and tori follow the rank order. torchrun numbers ranks host by host, so adjacent ranks are mostly on the
same machine: a ring over h hosts has h edges between machines, for any number of workers.

A graph is a boolean adjacency matrix of shape (n, n). Only `random_regular` needs networkx, whose import costs 0.1 s
and 11 MB per process.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from math import isqrt

import numpy as np

from decent_opt.errors import ConfigError


def ring(size: int) -> np.ndarray:
    """Return a ring, in which each worker has two neighbors. Two workers share one edge, and one worker has none."""
    return _linked(size, ((k, (k + 1) % size) for k in range(size)))


def chords(size: int) -> np.ndarray:
    """Return a ring with extra edges between ranks about sqrt(size) apart. It is complete for up to 5 workers."""
    return _linked(size, ((k, (k + step) % size) for k in range(size) for step in (1, round(size**0.5))))


def path(size: int) -> np.ndarray:
    """Return a ring without the edge between the last worker and worker 0."""
    return _linked(size, ((k, k + 1) for k in range(size - 1)))


def star(size: int) -> np.ndarray:
    """Return a star, in which every worker is connected only to worker 0."""
    return _linked(size, ((0, k) for k in range(1, size)))


def torus(size: int, shape: tuple[int, int] | None = None) -> np.ndarray:
    """Return a torus, whose rows and columns are rings. Worker r * columns + c is in row r and column c.

    Args:
        size: The number of workers.
        shape: The rows and columns, by default as square as the size allows. Without a shape, prime sizes of 5 or more
            are rejected because they would silently give a ring. Up to 3 workers form a complete graph anyway.
    """
    if shape is None:
        rows = next(rows for rows in range(isqrt(size), 0, -1) if size % rows == 0)
        if rows == 1 and size > 3:
            raise ConfigError(
                f"topology torus must have at least 2 rows and 2 columns, got a prime number of workers ({size}); use "
                f'{size - 1} or {size + 1} workers, or "ring" or "base", which work with any number'
            )
        shape = rows, size // rows
    if shape[0] * shape[1] != size:
        raise ConfigError(
            f"topology torus must have rows x columns = {size} workers, got {shape[0]}x{shape[1]} = "
            f'{shape[0] * shape[1]}; use "torus" without a shape to get the most nearly square one'
        )
    places = np.arange(size).reshape(shape)
    pairs = [np.stack([places, np.roll(places, -1, axis)], axis=-1).reshape(-1, 2) for axis in (0, 1)]
    return _linked(size, np.concatenate(pairs).tolist())


def hypercube(size: int) -> np.ndarray:
    """Return a hypercube, in which the ranks of neighbors differ in one bit."""
    dimensions = check_power_of_two("hypercube", size)
    return _linked(size, ((k, k ^ 2**i) for k in range(size) for i in range(dimensions)))


def check_power_of_two(name: str, size: int) -> int:
    """Return log2 of the size, or raise a `ConfigError` that suggests the nearest powers of two."""
    dimensions = size.bit_length() - 1
    if size != 2**dimensions:
        raise ConfigError(
            f"topology {name} must have a power-of-two number of workers, got {size}; use {2**dimensions} or "
            f'{2 ** (dimensions + 1)} workers, or "exponential" or "base", which work with any number'
        )
    return dimensions


def random_regular(size: int, degree: int | None = None, seed: int = 0) -> np.ndarray:
    """Return a random connected graph in which every worker has `degree` neighbors.

    The result depends only on the arguments, so all workers get the same graph: it is resampled from a private
    generator until it is connected. The default degree is 4, or size - 1 with fewer than 6 workers.
    """
    import networkx as nx

    if degree is None:
        degree = min(4, size - 1)
    if degree >= size or (degree < 2 and size > 2):
        allowed = f"from 2 to {size - 1}" if size > 2 else str(size - 1)
        raise ConfigError(
            f"topology option degree of random-regular must be {allowed} to connect {size} workers, got {degree}"
        )
    if size * degree % 2:
        raise ConfigError(
            f"topology random-regular must have an even size x degree, got {size} x {degree}; "
            f"use degree={degree - 1 if degree > 2 else degree + 1}"
        )
    generator = random.Random(seed)
    while True:  # a draw is connected with probability near 1, for degree 2 near 1 / sqrt(size)
        graph = nx.random_regular_graph(degree, size, seed=generator)
        if nx.is_connected(graph):
            return _linked(size, graph.edges)


def _linked(size: int, pairs: Iterable[Sequence[int]]) -> np.ndarray:
    """Return the adjacency matrix of these edges, without self-loops."""
    edges = np.zeros((size, size), dtype=bool)
    for k, j in pairs:
        edges[k, j] = edges[j, k] = k != j
    return edges
