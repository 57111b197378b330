"""Other ways to train with few bits, built from the formulas of their papers. All wait for their messages.

x is what a worker had after its last message, y what it has H local steps later.
"""

from __future__ import annotations

import random
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from benchmarks.simulator.local import Workers

BLOCK, INDEX_BITS = 4096, 12


class DiLoCo(Workers):
    """d = x - mean_k y_k, sent in 16 bits;  u <- mu u + d;  x <- x - eta (d + mu u)  (arXiv 2311.08105)"""

    def __init__(self, *args: Any, H: int = 30, eta: float = 0.7, mu: float = 0.9) -> None:
        super().__init__(*args)
        self.H, self.eta, self.mu, self.x = H, eta, mu, self.X.clone()
        self.error, self.u = torch.zeros_like(self.X), torch.zeros_like(self.X)

    def exchange(self) -> None:
        if self.t % self.H == 0:
            d = self.mean_of(self.x - self.X)
            self.u.mul_(self.mu).add_(d)
            self.X.copy_(self.x.sub_(d + self.mu * self.u, alpha=self.eta))

    def mean_of(self, D: Tensor) -> Tensor:
        """d, of each worker's x - y."""
        self.bits += 2 * (1 - 1 / self.n) * 16
        return D.mean(dim=0)


class MuLoCo(DiLoCo):
    """The same in two bits, with error feedback; the mean comes back in two bits, too (arXiv 2505.23725)."""

    def mean_of(self, D: Tensor) -> Tensor:
        self.bits += 2 * (1 - 1 / self.n) * 2
        sent = two_bits(self.error.mul_(0.9).add_(D))
        self.error -= sent
        return two_bits(sent.mean(dim=0, keepdim=True))


class SparseLoCo(DiLoCo):
    """e <- 0.95 e + (x - y);  c = 2 bits each of e's top k of 4096, to all;  e <- e - c  (arXiv 2508.15706)"""

    def __init__(self, *args: Any, H: int = 30, eta: float = 1.0, k: int = 64) -> None:
        super().__init__(*args, H=H, eta=eta, mu=0.0)
        self.k = k

    def mean_of(self, D: Tensor) -> Tensor:
        self.bits += (self.n - 1) * self.k / BLOCK * (INDEX_BITS + 2)
        self.error.mul_(0.95).add_(D)
        sent = two_bits(self.error * top(self.error, self.k))
        self.error -= sent
        return sent.sum(dim=0) / (sent != 0).sum(dim=0).clamp(min=1)  # over those who have sent an element


class Spice(DiLoCo):
    """Values of the top k of 4096, in 16 bits, to peers that are drawn anew each time (arXiv 2611.23053)."""

    def __init__(self, *args: Any, H: int = 1, eta: float = 0.9, mu: float = 0.2, k: int = 128, peers: int = 2) -> None:
        super().__init__(*args, H=H, eta=eta, mu=mu)
        self.k, self.peers = k, peers

    def mean_of(self, D: Tensor) -> Tensor:
        self.bits += self.peers * self.k / BLOCK * (INDEX_BITS + 16)
        mask = top(self.error.mul_(0.95) + D, self.k)
        z = self.X - mask * self.error
        self.error.add_(D).mul_(1 - mask)
        drawn, hears = random.Random(self.t), torch.zeros(self.n, self.n)
        order = torch.tensor(drawn.sample(range(self.n), self.n))
        for offset in drawn.sample(range(1, self.n), self.peers):
            hears[order, order.roll(offset)] = 1
        return self.x - (z + hears @ (z * mask)) / (1 + hears @ mask)


def blocks(X: Tensor) -> Tensor:
    """(workers, blocks, 4096), with zeros at the end"""
    return functional.pad(X, (0, -X.shape[1] % BLOCK)).view(len(X), -1, BLOCK)


def top(X: Tensor, k: int) -> Tensor:
    """1 for the k largest of each block, else 0."""
    cut = blocks(X.abs())
    return torch.zeros_like(cut).scatter_(2, cut.topk(k, sorted=False).indices, 1).flatten(1)[:, : X.shape[1]]


def two_bits(X: Tensor) -> Tensor:
    """A sign and one of two sizes for each block, each the mean of those that it stands for; zeros stay."""
    cut = blocks(X)
    sizes = cut.abs()

    def mean(some: Tensor) -> Tensor:
        return (sizes * some).sum(dim=2, keepdim=True) / some.sum(dim=2, keepdim=True).clamp(min=1)

    large = sizes > mean(sizes > 0)
    return (cut.sign() * torch.where(large, mean(large), mean(~large & (sizes > 0)))).flatten(1)[:, : X.shape[1]]
