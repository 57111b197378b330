"""The matrix twin of rounds about a common model: all workers' rows X in one array, and one row C that all hold.

    X <- X + late;    outer momentum;    Q_k = Q(X_k - C);    s <- s + rate mean_k Q_k;    b = Q(s);    s <- s - b;
    C <- C + b;    late_k = b - Q_k                          added at the next round, in the first 64 at once

Two workers know the mean of their Q_k exactly, b = rate mean_k Q_k, and s stays 0.

With AdamW and a `momentum_pull`, whenever late is added, p steps after the last round:

    M <- M - min(momentum_pull, 0.5 (1 - b1^t)) sqrt(V^) clamp(late / (p lr), -sqrt(n), sqrt(n))

C begins at x_0, and again at X where all rows are equal: at the end of the warm-up and after an exact average.
"""

from __future__ import annotations

import torch
from torch import Tensor

from decent_opt.simulation.compressed import CompressedTwin
from decent_opt.simulation.rules import AdamW


class CommonTwin(CompressedTwin):
    """Arguments are those of `CompressedTwin`, with gamma 1. The operator is called with the worker n for s.

    Attributes:
        waiting: the number of first rounds in which nothing is late.
        momentum_pull, outer_rate: as the options.
    """

    waiting = 64
    momentum_pull = 0.0
    outer_rate = 1.0
    _last_round = 0  # the step after which it was

    def restart(self, X: Tensor) -> None:
        """C <- X; nobody owes anything."""
        self.copies, self.late, self.owed = X, torch.zeros_like(X), torch.zeros_like(X[0])

    def mix(self, W: Tensor) -> None:
        """As there; what is late, or owed, belongs to an exact average, too."""
        if self.is_exact:
            late = self.part(self.late, self.rounds - 2) if self.order == "paper" else 0
            self.X = self.X + late + self.owed
        order, self.order = self.order, "fresh" if self.rounds <= self.waiting else self.order
        super().mix(W)
        self.order, self._last_round = order, self.steps
        if self.rounds <= self.waiting:
            self.late = torch.zeros_like(self.late)

    def pull(self, W: Tensor) -> Tensor:
        """What came of the last round; it pulls the first moments, too."""
        if self.momentum_pull and isinstance(self.rule, AdamW):
            bound, p = len(W) ** 0.5, self.steps - self._last_round
            apart = self.rule.corrected_v().sqrt() * (self.late / (p * self.rule.lr)).clamp(-bound, bound)
            share = min(self.momentum_pull, 0.5 * (1 - self.rule.betas[0] ** self.steps))
            self.rule.state["m"] = self.rule.state["m"] - share * apart
        return self.late

    def receive(self, Q: Tensor) -> None:
        """The owners' answer to the workers' messages."""
        self.owed = self.owed + self.outer_rate * Q.mean(dim=0)
        answer = self.owed if len(Q) == 2 else self.operator(len(Q), self.owed, self.rounds - 1)
        self.owed = self.owed - answer
        self.copies = self.copies + answer
        self.late = answer - Q
