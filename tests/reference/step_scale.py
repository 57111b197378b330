"""Reference implementation of `scale_steps`: AdamW on the matrix X of all workers, with a factor on its rate.

    s_k = g_k / sqrt(v_k), sent with 8 bits;   r_k^2 = P_k / M_k;   a_k = clamp(0.003 rms_k / lr, 1, r_k)

P_k and M_k are worker k's smoothed estimates of mean_j |s_j|^2 and |mean_j s_j|^2, from itself and its neighbors. The
samples of step t first act on step t + 3. All coordinates are sampled, and every step has a round. The weights are
measured after steps 1, 9 and 17, and their size first acts two steps later.
"""

from __future__ import annotations

from itertools import permutations

import torch
from torch import Tensor

from tests.reference.rules import AdamW

DELAY = 3


class ScaledAdamW(AdamW):
    """AdamW with the rule's factor, on the graph of the matrix W. `factors` has a vector (n,) for each step."""

    def __init__(self, W: Tensor, lr: float, weight_decay: float) -> None:
        super().__init__(lr, weight_decay=weight_decay)
        self.heard = [row.nonzero().flatten().tolist() for row in W]
        self.gradients: list[Tensor] = []
        self.ratios = [torch.ones(len(W), dtype=torch.float64)] * DELAY
        self.factors: list[Tensor] = []
        self.P = self.M = self.rms = self.next_rms = torch.zeros(len(W), dtype=torch.float64)

    def step(self, X: Tensor, G: Tensor) -> Tensor:
        n = len(X)
        a = torch.minimum(0.003 * self.rms / self.lr, self.ratios[self.steps].clamp(max=n**0.5)).clamp(min=1)
        self.factors.append(a)
        decayed = (1 - self.lr * self.weight_decay) * X
        X = decayed + a[:, None] * (super().step(X, G) - decayed)
        self.rms = self.next_rms
        if self.steps in (1, 9, 17):
            self.next_rms = X.square().mean(1).sqrt()

        self.gradients.append(G)
        S = (G / torch.stack(self.gradients).square().mean(0).sqrt()).to(torch.float8_e4m3fn).double()
        own = torch.stack([S[heard].square().sum(1).mean() for heard in self.heard])
        common = torch.stack([torch.stack([S[i] @ S[j] for i, j in permutations(h, 2)]).mean() for h in self.heard])
        self.P = 0.9 * self.P + 0.1 * own
        self.M = 0.9 * self.M + 0.1 * (own / n + (1 - 1 / n) * common)
        self.ratios.append((self.P / self.M.clamp(min=0)).sqrt())
        return X
