"""Weights of undirected graphs: the formulas, a user's own, and the fastest."""

from __future__ import annotations

import re

import networkx as nx
import numpy as np
import pytest

from decent_opt.errors import ConfigError
from decent_opt.topology import make_topology, spectral_gap
from decent_opt.topology.weights import metropolis_hastings, uniform_weights


def edges_of(graph: nx.Graph) -> np.ndarray:
    return np.asarray(nx.to_numpy_array(graph, nodelist=sorted(graph)) > 0)


def test_metropolis_hastings_is_its_formula_on_an_irregular_graph():
    graph = nx.Graph([(0, 1), (1, 2), (1, 3)])  # degrees 1, 3, 1, 1
    expected = np.array([[3, 1, 0, 0], [1, 1, 1, 1], [0, 1, 3, 0], [0, 1, 0, 3]]) / 4
    np.testing.assert_allclose(metropolis_hastings(edges_of(graph)), expected, atol=1e-16)


def test_a_graph_without_weights_ignores_self_loops_and_the_order_of_insertion():
    graph = nx.Graph([(1, 3), (3, 3), (2, 1), (1, 0)])
    plain = nx.Graph([(0, 1), (1, 2), (1, 3)])
    np.testing.assert_array_equal(make_topology(graph, 4).matrix(0), metropolis_hastings(edges_of(plain)))


def test_uniform_weights_are_those_of_the_busiest_worker():
    graph = nx.Graph([(0, 1), (1, 2), (1, 3), (3, 4)])
    np.testing.assert_allclose(uniform_weights(edges_of(graph))[3], [0, 1 / 4, 0, 1 / 2, 1 / 4], atol=1e-16)
    assert metropolis_hastings(edges_of(graph))[3, 4] == pytest.approx(1 / 3)


@pytest.mark.parametrize("spec", ["ring", "torus", "random-regular", "hypercube"])
def test_on_a_regular_graph_uniform_and_metropolis_are_the_same(spec):
    uniform = make_topology(f"{spec}:weights=uniform", 16).matrix(0)
    np.testing.assert_allclose(uniform, make_topology(spec, 16).matrix(0), atol=1e-16)


def test_metropolis_is_faster_than_uniform_on_a_lollipop():
    edges = edges_of(nx.lollipop_graph(6, 4))
    gaps = [spectral_gap(make_topology(weigh(edges), 10)) for weigh in (metropolis_hastings, uniform_weights)]
    assert gaps[0] > 1.4 * gaps[1]


def test_a_graph_without_weights_gets_those_of_metropolis():
    graph = nx.petersen_graph()
    np.testing.assert_array_equal(make_topology(graph, 10).matrix(0), metropolis_hastings(edges_of(graph)))


def test_a_graph_goes_by_its_nodes_not_by_the_order_in_which_they_came():
    graph = nx.Graph([(2, 0), (0, 1)])
    assert make_topology(graph, 3).peers(0, 0).send == (1, 2)


def test_weighted_graph_puts_remainder_on_diagonal():
    graph = nx.Graph()
    graph.add_weighted_edges_from([(0, 1, 0.5), (1, 2, 0.25), (1, 1, 7.0)])
    W = make_topology(graph, 3).matrix(0)
    np.testing.assert_array_equal(W, [[0.5, 0.5, 0], [0.5, 0.25, 0.25], [0, 0.25, 0.75]])


def test_rounding_leaves_no_self_weight():
    graph = nx.complete_graph(21)
    nx.set_edge_attributes(graph, 1 / 20, "weight")  # twenty of them sum to 1 + 2e-16
    W = make_topology(graph, 21).matrix(0)
    assert (W.diagonal() == 0).all()


def weighted(*edges: tuple[int, int, object]) -> nx.Graph:
    graph = nx.Graph()
    graph.add_weighted_edges_from(edges)
    return graph


@pytest.mark.parametrize(
    "graph, sentence",
    [
        (nx.DiGraph([(0, 1), (1, 0)]), "must be undirected, got a DiGraph; use graph.to_undirected()"),
        (nx.Graph(), "one node per worker, got no nodes"),
        (nx.Graph([(1, 2)]), "graph nodes must be the ranks 0 to 1, got 1, 2; relabel them"),
        (nx.Graph([("a", "b")]), "must be the ranks 0 to 1, got 'a', 'b'"),
        (nx.grid_2d_graph(2, 2), "must be the ranks 0 to 3, got (0, 0), (0, 1), (1, 0), ...; relabel"),
        (nx.Graph([(0, 1, {"weight": 0.5}), (1, 2)]), "weights on all edges or on none, got 1 of 2 without one"),
        (weighted((0, 1, "heavy")), "edge weights must be numbers, got 'heavy'"),
        (weighted((0, 1, -0.5)), "weights must be at least 0, got -0.5 at [0, 1] of W"),
        (weighted((0, 1, 0.75), (1, 2, 0.75)), "weights must be at least 0, got -0.5 at [1, 1] of W"),
        (weighted((0, 1, float("nan"))), "weights must be finite, got nan"),
        (weighted((0, 1, 1.0)), "without ever mixing all of them"),
        (nx.Graph([(0, 1), (2, 3)]), "no path between worker 0 and worker 2"),
    ],
)
def test_invalid_graph_is_rejected(graph, sentence):
    with pytest.raises(ConfigError, match=re.escape(sentence)):
        make_topology(graph, max(1, len(graph)))


def test_graph_of_another_size_is_rejected():
    with pytest.raises(ConfigError, match="must be for 8 workers, got 'custom' for 10 workers"):
        make_topology(nx.petersen_graph(), 8)
