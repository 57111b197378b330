"""Reference implementation of periodic decentralized training, with all workers in one matrix: X <- W X.

Row k of X, (n, d), is the model of worker k. A round is due every p steps. With momentum SGD as the rule, this is
PD-SGDM:

    X_{t+1/2} = rule(X_t, G_t)          G_t: each worker's gradient at its own row
    X_{t+1}   = W_r X_{t+1/2}           if a round is due, else X_{t+1/2}

The options add a warm-up with averaged gradients, a schedule for p, an exact average every H rounds, mixing of the
optimizer's moments, and outer momentum. Tests compare the distributed code with this file, which is written from the
formulas and shares only W with that code.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal

import torch
from torch import Tensor

from decent_opt.topology import Topology
from tests.reference.rules import Rule

Gradient = Callable[[int, Tensor, int], Tensor]
"""gradient(worker, x, step) -> g, with x and g of shape (d,) and steps counted from 1."""


class PeriodicSimulator:
    """Simulates n workers on a topology, one `step()` at a time.

    Args:
        x0: the initial point of all workers, (d,), or one row per worker, (n, d).
        gradient: the gradient oracle.
        rule: the local optimizer, `SGDM` or `AdamW`.
        topology: provides the mixing matrix W of each round.
        period: p, or a schedule of (from_step, p) segments that starts at step 0.
        warmup_steps: the number of initial steps in which all workers use the mean gradient. Rounds start after them.
        global_every: every H-th round is an exact average, with the averaging matrix J instead of W.
        outer_momentum: beta of the outer momentum: d = x_prev - x_mixed; v <- beta v + d; x = x_mixed - beta v.
        momentum_sync: "average" also mixes the rule's moments with W.
        overlap_steps: s. The correction (W - I) X is computed in the round, and added to X s steps later.
        refresh_every: the step after every R-th round also uses the mean gradient.
        parts: P. Every p / P steps, a round mixes the next 1/P of the columns, and outer momentum is applied after the
            last fragment. An exact average covers all columns, and ends every H-th pass over the fragments.
    """

    def __init__(
        self,
        x0: Tensor,
        gradient: Gradient,
        rule: Rule,
        topology: Topology,
        *,
        period: int | Sequence[tuple[int, int]] = 8,
        warmup_steps: int = 0,
        global_every: int | None = None,
        outer_momentum: float = 0.0,
        momentum_sync: Literal["local", "average"] = "local",
        overlap_steps: int = 0,
        refresh_every: int | None = None,
        parts: int = 1,
    ) -> None:
        self.gradient = gradient
        self.rule = rule
        self.topology = topology
        self.segments = [(0, period)] if isinstance(period, int) else list(period)
        self.warmup_steps = warmup_steps
        self.global_every = global_every
        self.outer_momentum = outer_momentum
        self.momentum_sync = momentum_sync
        self.overlap_steps = overlap_steps
        self.refresh_every = refresh_every
        self.parts = parts

        self.X = x0.expand(topology.size, -1).clone()
        self.X_prev = self.X
        self.V = torch.zeros_like(self.X)
        self.steps = 0
        self.rounds = 0
        self.refresh = False
        self.pending: Tensor | None = None
        self.due = 0

    def step(self) -> None:
        """Run one local step on every worker, followed by a round if one is due."""
        self.steps += 1
        t = self.steps
        G = torch.stack([self.gradient(k, x, t) for k, x in enumerate(self.X)])
        if t <= self.warmup_steps or self.refresh:
            mean = G.mean(dim=0).expand_as(G)
            self.rule.learn(G, mean)
            G = mean
        self.refresh = False
        self.X = self.rule.step(self.X, G)
        if t == self.warmup_steps:
            self.rule.end_warmup()
            self.X_prev = self.X
        if self.pending is not None and t == self.due:
            self.arrive(self.X + self.pending)
        if self.round_is_due():
            self.mix(self.next_matrix())
            self.refresh = self.refresh_every is not None and self.rounds % self.refresh_every == 0

    def round_is_due(self) -> bool:
        """Return whether a round follows step t, using the period of the last segment with start < t."""
        t = self.steps
        start, p = max(segment for segment in self.segments if segment[0] < t)
        return self.topology.size > 1 and t > self.warmup_steps and (t - start) % (p // self.parts) == 0

    def next_matrix(self) -> Tensor:
        """Count the round that is due, and return its mixing matrix: W, or J for an exact average."""
        n, r = self.topology.size, self.rounds
        self.rounds += 1
        if self.is_exact:
            return self.X.new_full((n, n), 1 / n)
        return self.X.new_tensor(self.topology.matrix(r // self.parts))

    @property
    def is_exact(self) -> bool:
        """Whether the most recently counted round is an exact average."""
        return self.global_every is not None and self.rounds % (self.global_every * self.parts) == 0

    def part(self, X: Tensor, round: int) -> Tensor:
        """Return X with zeros outside the columns of this round's fragment."""
        width = -(-X.shape[1] // self.parts)
        begin = round % self.parts * width
        masked = torch.zeros_like(X)
        masked[:, begin : begin + width] = X[:, begin : begin + width]
        return masked

    def mix(self, W: Tensor) -> None:
        """Apply X <- W X, now or `overlap_steps` later. An exact average is never delayed."""
        if self.is_exact:
            moved = W @ self.X - self.X
        else:
            moved = self.part(W @ self.X - self.X, self.rounds - 1)
            if self.overlap_steps:
                self.pending, self.due = moved, self.steps + self.overlap_steps
                return
        if self.momentum_sync == "average":
            self.rule.state = {name: W @ moment for name, moment in self.rule.state.items()}
        self.arrive(self.X + moved)

    def arrive(self, X: Tensor) -> None:
        """Adopt the mixed parameters, and apply outer momentum after the last fragment."""
        self.pending = None
        if self.rounds % self.parts:
            self.X = X
            return
        self.V = self.outer_momentum * self.V + (self.X_prev - X)
        self.X = self.X_prev = X - self.outer_momentum * self.V

    @property
    def mean(self) -> Tensor:
        """The average of the workers' parameters, (d,)."""
        return self.X.mean(dim=0)

    @property
    def consensus_error(self) -> float:
        """The mean squared distance from the average, (1/n) sum_k ||x_k - mean||^2."""
        return float((self.X - self.mean).square().sum(dim=1).mean())
