"""The matrix twin of rounds about a common model: all workers' rows X in one array, and one row C that all hold.

    X <- X + late;    outer momentum;    Q_k = Q(X_k - C);    d = rate mean_k Q_k;
    u <- mu u + d;    s <- s + d + mu u;    b = Q(s);    s <- s - b;    mu = owner_momentum min(1, t / 256)
    C <- C + b;    late_k = b - Q_k                          added at the next round, in the first ones at once

Two workers without `owner_momentum` know the mean of their Q_k exactly, b = d, and s stays 0.

With AdamW and a `momentum_pull`, whenever late is added, p steps after the last round:

    move = min(momentum_pull, 0.5 (1 - b1^t)) clamp(late / (p lr), 3 k),    k = max(2, sqrt(n))
    M <- clamp(M - sqrt(V^) move, max(|M|, k sqrt(V^)))
    X <- X + 1.7 b1 lr move                                  if late is that of the round before
    X <- X + 0.7 b1 lr move,  and b = 0.8 Q(s + d)           else, with signs and more than 4 workers

With SGD, its momentum beta and a `momentum_pull`:

    X <- X + momentum_pull beta^p (U + 0.4 late);    U <- beta^p U + late

C begins at x_0, and again at X where all rows are equal: at the end of the warm-up and after an exact average.
"""

from __future__ import annotations

import torch
from torch import Tensor

from decent_opt.simulation.compressed import CompressedTwin
from decent_opt.simulation.rules import SGDM, AdamW


class CommonTwin(CompressedTwin):
    """Arguments are those of `CompressedTwin`, with gamma 1. The operator is called with the worker n for s.

    Attributes:
        waiting: the number of first rounds in which nothing is late.
        momentum_pull, outer_rate, owner_momentum: as the options.
        signs: does the operator send signs?
    """

    waiting = 64
    momentum_pull = 0.0
    outer_rate = 1.0
    owner_momentum = 0.0
    signs = False
    _last_round = 0  # the step after which it was

    def restart(self, X: Tensor) -> None:
        """C <- X; nobody owes anything."""
        self.copies, self.late, self.owed = X, torch.zeros_like(X), torch.zeros_like(X[0])
        self.u, self.U = torch.zeros_like(X[0]), torch.zeros_like(X)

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
        p = self.steps - max(self._last_round, self.warmup_steps)
        if self.momentum_pull and isinstance(self.rule, SGDM):
            decay = self.rule.momentum**p
            U, self.U = self.U, decay * self.U + self.late
            return self.late + self.momentum_pull * decay * (U + 0.4 * self.late)
        if self.momentum_pull and isinstance(self.rule, AdamW):
            k, b1, lr = max(2, len(W) ** 0.5), self.rule.betas[0], self.rule.lr
            move = min(self.momentum_pull, 0.5 * (1 - b1**self.steps)) * (self.late / (p * lr)).clamp(-3 * k, 3 * k)
            M, root = self.rule.state["m"], self.rule.corrected_v().sqrt()
            limit = torch.maximum(M.abs(), k * root)
            self.rule.state["m"] = (M - root * move).clamp(-limit, limit)
            if self.order == "paper":
                return self.late + 1.7 * b1 * lr * move
            if self._leads:
                return self.late + 0.7 * b1 * lr * move
        return self.late

    @property
    def _leads(self) -> bool:
        pulled = bool(self.momentum_pull) and isinstance(self.rule, AdamW)
        return pulled and self.signs and self.order == "fresh" and len(self.X) > 4

    def receive(self, Q: Tensor) -> None:
        """The owners' answer to the workers' messages."""
        d, mu = self.outer_rate * Q.mean(dim=0), self.owner_momentum * min(1, self.steps / 256)
        self.u = mu * self.u + d
        self.owed = self.owed + d + mu * self.u
        answer = self.owed if len(Q) == 2 and not mu else self.operator(len(Q), self.owed, self.rounds - 1)
        if self._leads:
            answer = 0.8 * self.operator(len(Q), self.owed + d, self.rounds - 1)
        self.owed = self.owed - answer
        self.copies = self.copies + answer
        self.late = answer - Q
