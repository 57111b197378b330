"""Build a topology from a name, a matrix, a graph, a schedule of these, or a custom object.

make_topology("ring", 8)
make_topology("random-regular:degree=4,seed=1", 32)
make_topology(nx.petersen_graph(), 10)
make_topology([W_even, W_odd], 8)
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from decent_opt.config.options import Option, choice, read_options, shape, whole
from decent_opt.errors import ConfigError
from decent_opt.topology import exponential, finite_time, graphs
from decent_opt.topology.base import CyclicTopology, Topology
from decent_opt.topology.hierarchical import hierarchical
from decent_opt.topology.weights import graph_weights, metropolis_hastings, uniform_weights

# A networkx.Graph is accepted too. It is left out of annotations so that they do not require networkx.
type TopologySpec = str | ArrayLike | Topology | Sequence[Any]

MAX_WORKERS = 8192
"""Mixing matrices are dense, and one of this size takes 512 MiB on every rank."""

_WEIGHTS = {"metropolis": metropolis_hastings, "uniform": uniform_weights}


@dataclass(frozen=True)
class Named:
    """A built-in topology.

    Attributes:
        build: Returns the matrices of one cycle, given the number of workers and the options.
        about: A one-line description, including the supported sizes.
        options: The options that may follow the colon.
    """

    build: Callable[..., Sequence[np.ndarray]]
    about: str
    options: tuple[Option, ...] = ()


def _graph(make: Callable[..., Any], about: str, *options: Option) -> Named:
    """Declare a static topology: an undirected graph with a `weights` option."""

    def build(size: int, weights: str, **others: Any) -> list[np.ndarray]:
        return [_WEIGHTS[weights](make(size, **others))]

    return Named(build, about, (*options, choice("weights", list(_WEIGHTS))))


def _hierarchical(size: int, group: int, inner: str, outer: str, links: int) -> list[np.ndarray]:
    def part(role: str, spec: str) -> Callable[[int], list[np.ndarray]]:
        def matrices(members: int) -> list[np.ndarray]:
            try:
                return _named(spec, members)
            except ConfigError as error:
                reason = str(error).removeprefix("topology ")
                raise ConfigError(f"topology hierarchical cannot use {role}={spec}: {role} {reason}") from None

        return matrices

    return hierarchical(size, group, part("inner", inner), part("outer", outer), links)


# Checkpoints store a topology by name, so no name may disappear or change its matrices.
NAMED: dict[str, Named] = {
    "ring": _graph(graphs.ring, "each worker has two neighbors"),
    "complete": Named(lambda size: [np.full((size, size), 1 / size)], "all pairs are connected: the exact average"),
    "star": _graph(graphs.star, "all workers connect to worker 0, which is the bottleneck"),
    "hypercube": _graph(graphs.hypercube, "neighbors' ranks differ in one bit; powers of two"),
    "exponential": Named(
        lambda size: [exponential.static_exponential(size)], "each worker sends 1, 2, 4, ... ranks ahead; directed"
    ),
    "one-peer-exponential": Named(
        exponential.one_peer_exponential, "one exponential hop per round, in turn; exact for powers of two"
    ),
    "path": _graph(graphs.path, "a ring with one edge removed"),
    "torus": _graph(graphs.torus, "rows and columns are rings; any size but primes", shape("shape")),
    "one-peer-hypercube": Named(
        finite_time.one_peer_hypercube, "one hypercube dimension per round; exact; powers of two"
    ),
    "random-regular": _graph(
        graphs.random_regular,
        "a connected random graph in which all workers have the same degree",
        whole("degree", 1, default=None),
        whole("seed", 0, default=0),
    ),
    "base": Named(
        finite_time.base, "Base-(k+1): at most k neighbors per round, exact for any size", (whole("k", 1, default=1),)
    ),
    "hierarchical": Named(
        _hierarchical,
        "hosts of `group` workers: dense inside, a graph between their gateway workers",
        (
            whole("group", 1),
            Option("inner", str, "the name of a topology", "complete"),
            Option("outer", str, "the name of a topology", "ring"),
            whole("links", 1, default=1),
        ),
    ),
    "auto": _graph(graphs.chords, "up to 4 neighbors, 1 and sqrt(n) ranks away; any size; complete up to 5 workers"),
}
NAMES = tuple(NAMED)


def make_topology(spec: TopologySpec, size: int) -> CyclicTopology:
    """Build the topology that `spec` describes for `size` workers.

    Peers are always derived from the matrices, so workers cannot disagree about who sends to whom.

    Args:
        spec: One of the following.

            - A name of `decent-opt topology list`, with options after a colon ("torus:4x8", "base:k=2").
            - The matrix W as an array, a tensor or a nested list of shape (n, n).
            - An undirected networkx.Graph on the nodes 0 to n - 1. Its edge weights are used if it has any, and
                Metropolis-Hastings weights otherwise.
            - A schedule of rounds: an array of shape (period, n, n), or a list of matrices, graphs and names.
            - An object with `name`, `size`, `period` and `matrix(round)`, of which one period is read.
        size: The number of workers, at most `MAX_WORKERS`.
    """
    if isinstance(size, bool) or not isinstance(size, int) or size < 1:
        raise ConfigError(f"size (the number of workers) must be a positive integer, got {size!r}")
    if size > MAX_WORKERS:
        raise ConfigError(
            f"size must be at most {MAX_WORKERS} workers for a topology, got {size}. "
            "Use host_size to make each host one worker."
        )
    topology = spec if isinstance(spec, CyclicTopology) else CyclicTopology(_matrices(spec, size), _name(spec))
    if topology.size != size:
        raise ConfigError(
            f"topology must be for {size} workers, got {topology.name!r} for {topology.size} workers; "
            "W needs one row and one column per worker"
        )
    return topology


def _name(spec: Any) -> str:
    if isinstance(spec, str):
        return spec.strip().lower()
    return str(spec.name) if hasattr(spec, "matrix") else "custom"


def _matrices(spec: Any, size: int) -> list[np.ndarray]:
    """Return the matrices of one cycle without validating them."""
    if isinstance(spec, str):
        return _named(spec, size)
    if hasattr(spec, "matrix"):
        if not isinstance(spec.period, int) or spec.period < 1:
            raise ConfigError(f"topology period must be a positive integer, got {spec.period!r}")
        return [spec.matrix(round) for round in range(spec.period)]
    if _is_graph(spec):
        return [graph_weights(spec)]
    if isinstance(spec, (list, tuple)) and any(_is_a_round(element) for element in spec):
        return [W for element in spec for W in _matrices(element, size)]
    return _as_matrices(spec)


def check_names(spec: Any) -> None:
    """Raise `ConfigError` for an unknown name or an invalid option. Checks that need the size are skipped."""
    for name in [spec] if isinstance(spec, str) else spec if isinstance(spec, list) else []:
        if isinstance(name, str):
            _, values = _read(name)
            check_names([values[part] for part in ("inner", "outer") if part in values])


def _read(spec: str) -> tuple[Named, dict[str, Any]]:
    name, _, text = (piece.strip() for piece in spec.lower().partition(":"))
    if name not in NAMED:
        raise ConfigError(f"topology must be a known name, got {name!r}; use {_allowed()}")
    return NAMED[name], read_options("topology", name, text, NAMED[name].options)


def _named(spec: str, size: int) -> list[np.ndarray]:
    known, values = _read(spec)
    return list(known.build(size, **values))


def _is_graph(spec: Any) -> bool:
    networkx = sys.modules.get("networkx")  # a caller that has a graph has imported it
    return networkx is not None and isinstance(spec, networkx.Graph)


def _is_a_round(element: Any) -> bool:
    """Return whether a list element describes a whole round, as opposed to a row of a matrix."""
    return (
        isinstance(element, str) or _is_graph(element) or hasattr(element, "matrix") or getattr(element, "ndim", 0) == 2
    )


def _as_matrices(spec: Any) -> list[np.ndarray]:
    if hasattr(spec, "detach"):  # a tensor on any device and of any dtype
        spec = spec.detach().cpu().double()
    try:
        array = np.asarray(spec, dtype=np.float64)
    except (TypeError, ValueError):
        array = np.empty(())
    if array.ndim == 0:
        raise ConfigError(f"topology must be a name, a matrix or a graph, got {spec!r}; use {_allowed()}")
    return list(array) if array.ndim == 3 else [array]


def _allowed() -> str:
    return f"one of {', '.join(NAMES)}, an (n, n) weight matrix, a networkx.Graph, or a Topology"
