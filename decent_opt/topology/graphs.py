"""Undirected graphs by name. Their weights are another matter: `weights`.

A ring, a path or a torus goes by rank. torchrun numbers the ranks host by host, so neighbours in rank are mostly
neighbours on one machine: a ring over h hosts crosses between machines h times, whatever the number of workers.
A graph is an array (n, n) of bool, true where two workers are linked. Only `random_regular` needs networkx, whose
import costs a tenth of a second and 11 MB in every process.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from math import isqrt

import numpy as np

from decent_opt.errors import ConfigError


def ring(size: int) -> np.ndarray:
    """Everyone between two neighbours; two workers are a pair, one is alone."""
    return _linked(size, ((k, (k + 1) % size) for k in range(size)))


def chords(size: int) -> np.ndarray:
    """A ring whose workers are also linked to those about sqrt(size) places away; up to 5 workers that is everyone."""
    return _linked(size, ((k, (k + step) % size) for k in range(size) for step in (1, round(size**0.5))))


def path(size: int) -> np.ndarray:
    """A ring that is cut open between the last worker and worker 0."""
    return _linked(size, ((k, k + 1) for k in range(size - 1)))


def star(size: int) -> np.ndarray:
    """Everyone with worker 0 only."""
    return _linked(size, ((0, k) for k in range(1, size)))


def torus(size: int, shape: tuple[int, int] | None = None) -> np.ndarray:
    """Worker r * columns + c stands in row r and column c; each row and each column is a ring.

    Args:
        size: how many workers there are.
        shape: rows and columns; if not given, as square as the size allows. Prime sizes are refused, since they
            would silently be a ring, from 5 on: up to 3 workers that is everyone with everyone anyway.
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
    """Neighbours differ in one binary digit of their rank."""
    dimensions = check_power_of_two("hypercube", size)
    return _linked(size, ((k, k ^ 2**i) for k in range(size) for i in range(dimensions)))


def check_power_of_two(name: str, size: int) -> int:
    """log2 of the size, or a ConfigError that says which sizes there are."""
    dimensions = size.bit_length() - 1
    if size != 2**dimensions:
        raise ConfigError(
            f"topology {name} must have a power-of-two number of workers, got {size}; use {2**dimensions} or "
            f'{2 ** (dimensions + 1)} workers, or "exponential" or "base", which work with any number'
        )
    return dimensions


def random_regular(size: int, degree: int | None = None, seed: int = 0) -> np.ndarray:
    """A connected graph drawn among those where everyone has `degree` neighbours.

    A pure function of its arguments, so that all workers draw the same one: graphs are drawn from a generator of its
    own until one is connected. Without a degree it is 4, or everyone in a world of less than 6.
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


def _linked(size: int, pairs: Iterable[tuple[int, int]]) -> np.ndarray:
    """The graph with these edges; who is its own neighbour has none."""
    edges = np.zeros((size, size), dtype=bool)
    for k, j in pairs:
        edges[k, j] = edges[j, k] = k != j
    return edges
