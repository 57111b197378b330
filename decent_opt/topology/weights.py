"""Mixing weights for undirected graphs.

    Metropolis     W[k, j] = 1 / (1 + max(deg k, deg j))        for neighbors k, j
    uniform        W[k, j] = 1 / (1 + max over all deg)
    user           W[k, j] = "weight" of the edge

and W[k, k] = 1 - sum_j W[k, j]. Each W is symmetric with rows that sum to 1, and thus doubly stochastic. On a regular
graph, Metropolis and uniform weights are both 1 / (degree + 1). On other graphs, Metropolis lets two low-degree workers
mix faster than the maximum degree would allow. 1 / (deg k + 1) is not doubly stochastic and is not offered.
Source: Xiao, Boyd and Kim, "Distributed average consensus with least-mean-square deviation" (2007).
networkx is imported lazily to keep `import decent_opt` fast.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from decent_opt.errors import ConfigError

if TYPE_CHECKING:
    import networkx as nx


def metropolis_hastings(edges: np.ndarray) -> np.ndarray:
    """Return the Metropolis-Hastings matrix for a symmetric boolean adjacency matrix without self-loops."""
    degree = edges.sum(axis=1)
    return _with_self_weights(edges / (1.0 + np.maximum.outer(degree, degree)))


def uniform_weights(edges: np.ndarray) -> np.ndarray:
    """Return the mixing matrix with the weight 1 / (1 + maximum degree) on every edge of an adjacency matrix."""
    return _with_self_weights(edges / (1.0 + edges.sum(axis=1).max()))


def graph_weights(graph: nx.Graph) -> np.ndarray:
    """Return W for a graph on the nodes 0 to n - 1, from its edges' "weight" or else by the Metropolis rule.

    Self-loops are ignored. A worker's self-weight is 1 minus the sum of its edge weights.
    """
    import networkx as nx

    if graph.is_directed():
        raise ConfigError(
            f"topology graph must be undirected, got a {type(graph).__name__}; "
            "use graph.to_undirected(), or pass a weight matrix"
        )
    size = graph.number_of_nodes()
    if not size:
        raise ConfigError("topology graph must have one node per worker, got no nodes")
    if set(graph) != set(range(size)):
        raise ConfigError(
            f"topology graph nodes must be the ranks 0 to {size - 1}, got {_few(list(graph))}; "
            "relabel them, for example with networkx.convert_node_labels_to_integers"
        )
    weights = [weight for k, j, weight in graph.edges(data="weight") if k != j]
    missing = sum(weight is None for weight in weights)
    if missing == len(weights):
        adjacency = nx.to_numpy_array(graph, nodelist=range(size), weight=None) > 0
        np.fill_diagonal(adjacency, False)
        return metropolis_hastings(adjacency)
    if missing:
        raise ConfigError(
            f"topology graph must have weights on all edges or on none, got {missing} of {len(weights)} without one"
        )
    try:
        edges = nx.to_numpy_array(graph, nodelist=range(size), dtype=np.float64)
    except (TypeError, ValueError):
        raise ConfigError(f"topology edge weights must be numbers, got {_few(weights)}") from None
    np.fill_diagonal(edges, 0.0)
    return _with_self_weights(edges)


def _with_self_weights(weights: np.ndarray) -> np.ndarray:
    W = weights.copy()
    left = 1.0 - W.sum(axis=1)
    left[np.abs(left) < 1e-12] = 0.0  # twenty weights of 1/20 leave -2e-16, which is not a valid weight
    np.fill_diagonal(W, left)
    return W


def _few(values: list[object]) -> str:
    return ", ".join(map(repr, values[:3])) + (", ..." if len(values) > 3 else "")
