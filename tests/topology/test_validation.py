"""Accepted forms of a topology, and the errors for invalid ones."""

from __future__ import annotations

import re
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch

from decent_opt.errors import ConfigError
from decent_opt.topology import make_topology, spectral_gap
from decent_opt.topology.base import CyclicTopology
from decent_opt.topology.weights import metropolis_hastings

PAIR = np.full((2, 2), 0.5)
LAZY_SHIFT = [[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]]


@pytest.mark.parametrize(
    "spec",
    [
        LAZY_SHIFT,
        np.array(LAZY_SHIFT),
        torch.tensor(LAZY_SHIFT, dtype=torch.float16),  # halves are exact in any floating type
        torch.nn.Parameter(torch.tensor(LAZY_SHIFT)),
    ],
    ids=["list", "array", "tensor", "parameter"],
)
def test_a_matrix_may_be_a_list_an_array_or_a_tensor(spec):
    topology = make_topology(spec, 3)
    assert topology.matrix(0).tolist() == LAZY_SHIFT
    assert topology.peers(0, 5).receive == {1: 0.5}
    assert topology.peers(0, 5).send == (2,)


def test_any_graph_of_networkx_through_its_weights():
    edges = nx.to_numpy_array(nx.grid_2d_graph(4, 4, periodic=True)) > 0
    torus = make_topology(metropolis_hastings(edges), 16)
    assert spectral_gap(torus) == pytest.approx(0.4)


def test_a_schedule_is_a_stack_of_matrices():
    across = np.kron(PAIR, np.eye(2))
    within = np.kron(np.eye(2), PAIR)
    topology = make_topology([across, within], 4)  # each round alone is not connected
    assert topology.period == 2
    assert topology.peers(0, 0).send == (2,)
    assert topology.peers(0, 1).send == (1,)
    assert spectral_gap(topology) == 1.0


def test_a_schedule_may_mix_graphs_names_and_matrices():
    pairs = nx.Graph([(0, 1), (2, 3)])  # alone it would not be connected
    lazy = torch.full((4, 4), 0.25, dtype=torch.bfloat16)
    topology = make_topology([pairs, "one-peer-hypercube", lazy, np.eye(4), np.eye(4).tolist()], 4)
    assert topology.period == 6
    assert [topology.peers(0, r).send for r in range(6)] == [(1,), (1,), (2,), (1, 2, 3), (), ()]


@pytest.mark.parametrize(
    "schedule, sentence",
    [
        ([np.eye(4), nx.path_graph(3)], "got 3 in W of round 1 and 4 in W of round 0"),
        ([nx.Graph([(0, 1), (2, 3)]), np.eye(4)], "no path between worker 0 and worker 2"),
        (["ring", "rnig"], "must be a known name, got 'rnig'"),
        (["ring", 7], "a matrix or a graph, got 7"),
        ([["ring"]], "a matrix or a graph, got [['ring']]"),
        ([], "must be square, got shape (0,)"),
    ],
)
def test_invalid_schedule_is_rejected(schedule, sentence):
    with pytest.raises(ConfigError, match=re.escape(sentence)):
        make_topology(schedule, 4)


def test_an_object_of_the_user_is_read_over_its_period():
    asked = []
    matrices = [np.array(LAZY_SHIFT), np.array(LAZY_SHIFT).T]
    mine = SimpleNamespace(name="mine", size=3, period=2, matrix=lambda r: (asked.append(r), matrices[r])[1])
    topology = make_topology(mine, 3)
    assert asked == [0, 1]
    assert (topology.name, topology.size, topology.period) == ("mine", 3, 2)
    np.testing.assert_array_equal(topology.matrix(3), matrices[1])


def test_a_topology_is_returned_as_it_is():
    topology = make_topology("ring", 4)
    assert make_topology(topology, 4) is topology


def test_the_matrix_is_a_copy_that_nobody_can_change():
    mine = np.array(LAZY_SHIFT)
    W = make_topology(mine, 3).matrix(0)
    mine[0, 0] = 7.0
    assert W[0, 0] == 0.5
    with pytest.raises(ValueError, match="read-only"):
        W[0, 0] = 7.0


NAN, SWAP = float("nan"), np.array([[0.0, 1.0], [1.0, 0.0]])


@pytest.mark.parametrize(
    "spec, size, sentence",
    [
        ("rnig", 4, "must be a known name, got 'rnig'; use one of ring, complete, star"),
        (None, 4, "a matrix or a graph, got None; use one of ring"),
        ([[1.0], [0.5, 0.5]], 2, "a matrix or a graph, got [[1.0], [0.5, 0.5]]"),
        ([0.5, 0.5], 2, "W must be square, got shape (2,)"),
        (np.ones((2, 3)) / 3, 2, "W must be square, got shape (2, 3)"),
        (np.empty((0, 2, 2)), 2, "got no matrices"),
        (PAIR, 3, "must be for 3 workers, got 'custom' for 2 workers"),
        (make_topology("ring", 4), 8, "must be for 8 workers, got 'ring' for 4 workers"),
        ([[1.0, NAN], [0.0, 1.0]], 2, "weights must be finite, got nan at [0, 1] of W"),
        ([[1.5, -0.5], [-0.5, 1.5]], 2, "weights must be at least 0, got -0.5 at [0, 1] of W"),
        ([[0.5, 0.5], [0.5, 0.4]], 2, "must sum to 1 within 1e-08 in every row and column, got 0.9 in row 1 of W"),
        ([[0.5, 0.5], [0.3, 0.7]], 2, "got 0.8 in column 0 of W"),
        (
            torch.full((3, 3), 1 / 3),
            3,
            "must sum to 1 within 1e-08 in every row and column, got 1.00000003",
        ),
        ([PAIR, [[0.5, 0.5], [0.3, 0.7]]], 2, "got 0.8 in column 0 of W of round 1"),
        (np.eye(2), 2, "no path between worker 0 and worker 1 (1 of 2 workers are unreachable)"),
        (np.kron(PAIR, np.eye(2)), 4, "between worker 0 and worker 1 (2 of 4 workers are unreachable)"),
        (SWAP, 2, "without ever mixing all of them; give every worker a positive self-weight"),
        (np.roll(np.eye(5), 1, axis=0), 5, "without ever mixing all of them"),
        # connected over the period, but half of the workers always hold what the other half held before
        (np.kron(SWAP, PAIR), 4, "without ever mixing all of them"),
        (SimpleNamespace(name="mine", size=2, period=0, matrix=None), 2, "period must be a positive integer"),
    ],
)
def test_invalid_topology_raises(spec, size, sentence):
    with pytest.raises(ConfigError, match=re.escape(sentence)):
        make_topology(spec, size)


def test_workers_without_self_weight_are_fine_where_they_blend():
    # hops 1 and 2 on five workers: nobody keeps a share, yet powers of W fill up
    P = np.roll(np.eye(5), 1, axis=0)
    assert make_topology((P + P @ P) / 2, 5).peers(0, 0).self_weight == 0.0


def test_rounds_of_different_sizes_are_rejected():
    with pytest.raises(ConfigError, match="got 1 in W of round 1 and 2 in W of round 0"):
        CyclicTopology([PAIR, np.eye(1)], "mixed")


@pytest.mark.parametrize("size", [0, -1, 2.0, True, "4"])
def test_size_must_be_a_positive_whole_number(size):
    with pytest.raises(ConfigError, match=r"size \(the number of workers\) must be a positive integer"):
        make_topology("ring", size)


@pytest.mark.parametrize("rank", [-1, 4])
def test_rank_must_be_a_worker(rank):
    with pytest.raises(ConfigError, match=rf"rank must be from 0 to 3 in .*, got {rank}"):
        make_topology("ring", 4).peers(rank, 0)
