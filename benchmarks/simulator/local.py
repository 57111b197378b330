"""The base class of all methods: workers that update their rows of X without communicating. A single row is DDP."""

from __future__ import annotations

import torch
from torch import Tensor

from benchmarks.simulator.task import HIDDEN, tensors

B1, B2, DECAY = 0.9, 0.999, 0.01  # the defaults of torch's AdamW


class Workers:
    """Independent workers that clip their gradients to a norm of 1. "muon" uses AdamW outside the hidden layers.

    Attributes:
        X, m, a: The models, and the first and second moments of their local gradients, of shape (workers, parameters).
        bits: The bits per parameter that a worker has sent so far, without headers.
    """

    def __init__(self, start: Tensor, workers: int, optimizer: str) -> None:
        self.X, self.n, self.optimizer = start.repeat(workers, 1), workers, optimizer
        self.m, self.a = torch.zeros_like(self.X), torch.zeros_like(self.X)
        self.t, self.lr, self.bits = 0, 0.0, 0.0

    def step(self, G: Tensor, lr: float) -> None:
        self.t, self.lr = self.t + 1, lr
        G /= self.norms(G).clamp(min=1)
        self.before_step(G)
        self.m.lerp_(G, 1 - B1)
        if self.optimizer == "sgd":
            self.X.sub_(self.m, alpha=lr / (1 - B1))
        else:
            self.a.mul_(B2).addcmul_(G, G, value=1 - B2)
            self.root = (self.a / (1 - B2**self.t)).sqrt_().add_(1e-8)
            move = (self.m / self.root).div_(1 - B1**self.t)
            if self.optimizer == "muon":
                moves, ahead = tensors(move), tensors(G.lerp(self.m, B1))
                for i in HIDDEN:
                    moves[i].copy_(orthogonal(ahead[i]))
            self.X.mul_(1 - lr * DECAY).sub_(move, alpha=lr)
        self.exchange()

    def norms(self, G: Tensor) -> Tensor:
        return G.norm(dim=1, keepdim=True)

    def before_step(self, G: Tensor) -> None:
        """Update the method's state from the clipped gradients, before the optimizer step. Subclasses override this."""

    def exchange(self) -> None:
        """Communicate after each optimizer step. Subclasses override this."""

    def average(self) -> Tensor:
        return self.X.mean(dim=0)


def orthogonal(M: Tensor) -> Tensor:
    """Orthogonalize matrices with five Newton-Schulz steps, and scale them like AdamW's update (arXiv 2502.16982)."""
    if M.shape[1] > M.shape[2]:
        return orthogonal(M.mT).mT
    M = M / M.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
    for _ in range(5):
        A = M @ M.mT
        M = 3.4445 * M + (2.0315 * A @ A - 4.775 * A) @ M
    return 0.2 * M.shape[2] ** 0.5 * M
