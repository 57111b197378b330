"""The `Topology` protocol: a repeating sequence of mixing matrices.

    round r:   x_k <- sum_j W_r[k, j] x_j,      W_r = matrices[r mod period]

A static graph is a cycle of one matrix. Each W_r is doubly stochastic, so a round preserves the workers' average. Over
several rounds every worker influences every other, so all converge to that average.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from decent_opt.errors import ConfigError
from decent_opt.topology.validation import check_consensus, check_doubly_stochastic, is_symmetric


@dataclass(frozen=True)
class Peers:
    """The neighbors and weights of worker k in one round.

    Attributes:
        self_weight: W[k, k], the weight of worker k's own parameters.
        receive: The ranks j != k with W[k, j] > 0, in ascending order, with their weights.
        send: The ranks i != k with W[i, k] > 0, in ascending order.
    """

    self_weight: float
    receive: dict[int, float]
    send: tuple[int, ...]

    def damped(self, gamma: float) -> Peers:
        """Return the peers and weights for the matrix (1 - gamma) I + gamma W."""
        if gamma == 1.0:
            return self  # keeps the weights bit-exact
        weights = {peer: gamma * weight for peer, weight in self.receive.items()}
        return Peers(1.0 - gamma * (1.0 - self.self_weight), weights, self.send)


class Topology(Protocol):
    """A schedule of mixing matrices that repeats after `period` rounds."""

    name: str
    size: int
    period: int

    def matrix(self, round: int) -> np.ndarray:
        """Return the round's doubly stochastic float64 matrix W of shape (n, n). Rows are receivers."""
        ...

    def peers(self, rank: int, round: int) -> Peers:
        """Return the workers that `rank` receives from and sends to in this round."""
        ...


class CyclicTopology:
    """A topology that cycles through matrices, one per round. The constructor validates them."""

    def __init__(self, matrices: Sequence[np.ndarray], name: str) -> None:
        self._matrices = tuple(np.array(W, dtype=np.float64) for W in matrices)
        check_doubly_stochastic(self._matrices)
        check_consensus(self._matrices)
        for W in self._matrices:
            W.flags.writeable = False  # `matrix` returns the array itself
        self.name = name
        self.size = len(self._matrices[0])
        self.period = len(self._matrices)
        self._peers: dict[tuple[int, int], Peers] = {}

    def matrix(self, round: int) -> np.ndarray:
        """Return the round's matrix W, which is read-only."""
        return self._matrices[round % self.period]

    def peers(self, rank: int, round: int) -> Peers:
        """Return the senders (row `rank` of W) and the receivers (column `rank`). The result is cached."""
        key = rank, round % self.period
        if key not in self._peers:
            self._peers[key] = self._read_peers(*key)
        return self._peers[key]

    def _read_peers(self, rank: int, round: int) -> Peers:
        if not 0 <= rank < self.size:
            raise ConfigError(f"rank must be from 0 to {self.size - 1} in {self}, got {rank}")
        W = self._matrices[round]
        receive = {int(j): float(W[rank, j]) for j in np.flatnonzero(W[rank]) if j != rank}
        send = tuple(int(i) for i in np.flatnonzero(W[:, rank]) if i != rank)
        return Peers(float(W[rank, rank]), receive, send)

    def __repr__(self) -> str:
        return f"CyclicTopology({self.name!r}, size={self.size}, period={self.period})"


class WeightedTopology(CyclicTopology):
    """The same graph for workers with unequal weights p_k. Its rounds preserve their weighted mean, and converge to it.

    For that, as much weight must flow into each worker as out of it. A symmetric W becomes w_kj p_j / max_i (W p)_i,
    so that a complete graph still takes the mean in one round. A directed one becomes w_kj min_i p_i / p_k. The rest
    of each row stays on the diagonal.
    """

    def __init__(self, unweighted: Topology, weights: Sequence[int]) -> None:
        matrices = [unweighted.matrix(round) for round in range(unweighted.period)]
        super().__init__(matrices, unweighted.name)
        self.unweighted = unweighted
        p = np.array(weights, dtype=np.float64)
        scaled = [W * p / (W @ p).max() if is_symmetric(W) else W * p.min() / p[:, None] for W in matrices]
        self._matrices = tuple(W + np.diag(np.maximum(1 - W.sum(axis=1), 0)) for W in scaled)
