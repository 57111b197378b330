"""Reference implementation of CPD-SGDM, with the workers' parameters X and public copies Xhat as matrices.

    order "paper":   X <- X + gamma (W - I) Xhat;    outer momentum;    Xhat <- Xhat + Q(X - Xhat)
    order "fresh":   Xhat <- Xhat + Q(X - Xhat);     X <- X + gamma (W - I) Xhat;    outer momentum

Q acts on each row. The copies start at x_0, and are reset to X when all rows are equal: at the end of the warm-up and
after an exact average. The reset precedes that round's outer step, because only the average is known to all workers.

`CompressedSimulator` has one matrix Xhat that all workers share. In `ExplicitCopiesSimulator`, each worker keeps its
own copy of each neighbor and has no other information.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal

import torch
from torch import Tensor

from decent_opt.topology import Topology
from tests.reference.matrix import Gradient, PeriodicSimulator
from tests.reference.rules import Rule

Operator = Callable[[int, Tensor, int], Tensor]
"""operator(worker, x, round) -> Q(x), both (d,); rounds are counted from 0."""


class CompressedSimulator(PeriodicSimulator):
    """Simulates CPD-SGDM: a `PeriodicSimulator` with public copies.

    Args:
        operator: the compressor Q, including any damping.
        gamma: the consensus step size; it may be changed between steps.
        order: "paper" or "fresh".
        others: as in `PeriodicSimulator`.
    """

    def __init__(
        self,
        x0: Tensor,
        gradient: Gradient,
        rule: Rule,
        topology: Topology,
        operator: Operator,
        *,
        gamma: float,
        order: Literal["paper", "fresh"] = "paper",
        period: int | Sequence[tuple[int, int]] = 8,
        **others: Any,
    ) -> None:
        super().__init__(x0, gradient, rule, topology, period=period, **others)
        self.operator, self.gamma, self.order = operator, gamma, order
        self.error = 0.0
        """(1/n) sum_k ||x_k - xhat_k||^2 just before the last message was encoded."""
        self.restart(self.X)

    def step(self) -> None:
        """Run one local step on every worker, followed by a round if one is due."""
        super().step()
        if self.steps == self.warmup_steps:
            self.restart(self.X)

    def mix(self, W: Tensor) -> None:
        """Run one round. An exact average mixes X itself with the averaging matrix J."""
        if self.is_exact:
            self.restart(W @ self.X)
            self.arrive(W @ self.X)
            return
        if self.order == "fresh":
            self.send(self.rounds - 1)
        arrived = self.rounds - 1 if self.order == "fresh" else self.rounds - 2
        self.arrive(self.X + self.gamma * self.part(self.pull(W), arrived))
        if self.order == "paper":
            self.send(self.rounds - 1)

    def send(self, round: int) -> None:
        """Send each row of Q(X - Xhat) to all workers that hold its copy."""
        differences = self.part(self.X - self.copies, round)
        self.error = float(differences.square().sum(dim=1).mean())
        self.receive(torch.stack([self.operator(k, x, round) for k, x in enumerate(differences)]))

    # -- the copies --------------------------------------------------------------------------------------------

    def restart(self, X: Tensor) -> None:
        """Reset the public copies: Xhat <- X."""
        self.copies = X

    def pull(self, W: Tensor) -> Tensor:
        """Return the gossip correction (W - I) Xhat."""
        return W @ self.copies - self.copies

    def receive(self, Q: Tensor) -> None:
        """Update the public copies: Xhat <- Xhat + Q."""
        self.copies = self.copies + Q


class ExplicitCopiesSimulator(CompressedSimulator):
    """Simulates CPD-SGDM with separate copies: `held[k, j]` is worker k's copy of j, for each j it receives from."""

    def restart(self, X: Tensor) -> None:
        n = self.topology.size
        hears = [[k, *self.topology.peers(k, 0).receive] for k in range(n)]
        self.held = {(k, j): X[j].clone() for k in range(n) for j in hears[k]}
        self.copies = X

    def pull(self, W: Tensor) -> Tensor:
        pulls = torch.zeros_like(self.X)
        for (k, j), copy in self.held.items():
            pulls[k] += W[k, j] * (copy - self.held[k, k])
        return pulls

    def receive(self, Q: Tensor) -> None:
        for k, j in self.held:
            self.held[k, j] = self.held[k, j] + Q[j]
        self.copies = torch.stack([self.held[k, k] for k in range(self.topology.size)])
