"""Other low-communication methods, implemented from the equations in their papers. All of them block to communicate.

x is a worker's model after its last exchange, and y is its model H local steps later.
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
    """DiLoCo (arXiv 2311.08105), which sends the outer gradient d in 16 bits.

    d = x - mean_k y_k;  u <- mu u + d;  x <- x - eta (d + mu u)
    """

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
        """Return the outer gradient d, given each worker's x - y as a row of D."""
        self.bits += 2 * (1 - 1 / self.n) * 16
        return D.mean(dim=0)


class MuLoCo(DiLoCo):
    """MuLoCo (arXiv 2505.23725): DiLoCo with 2-bit messages and error feedback. The mean is also sent in 2 bits."""

    def mean_of(self, D: Tensor) -> Tensor:
        self.bits += 2 * (1 - 1 / self.n) * 2
        sent = two_bits(self.error.mul_(0.9).add_(D))
        self.error -= sent
        return two_bits(sent.mean(dim=0, keepdim=True))


class SparseLoCo(DiLoCo):
    """SparseLoCo (arXiv 2508.15706), which sends a sparse message c to all workers.

    e <- 0.95 e + (x - y);  c = the top k of every 4096 elements of e, in 2 bits each;  e <- e - c
    """

    def __init__(self, *args: Any, H: int = 30, eta: float = 1.0, k: int = 64) -> None:
        super().__init__(*args, H=H, eta=eta, mu=0.0)
        self.k = k

    def mean_of(self, D: Tensor) -> Tensor:
        self.bits += (self.n - 1) * self.k / BLOCK * (INDEX_BITS + 2)
        self.error.mul_(0.95).add_(D)
        sent = two_bits(self.error * top(self.error, self.k))
        self.error -= sent
        return sent.sum(dim=0) / (sent != 0).sum(dim=0).clamp(min=1)  # mean over the workers that sent each element


class Spice(DiLoCo):
    """Sends the top k of every 4096 values in 16 bits, to peers that are resampled every round (arXiv 2611.23053)."""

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
    """Pad the rows with zeros and reshape them to (workers, blocks, 4096)."""
    return functional.pad(X, (0, -X.shape[1] % BLOCK)).view(len(X), -1, BLOCK)


def top(X: Tensor, k: int) -> Tensor:
    """Return a mask that is 1 for the k elements of largest magnitude in each block, and 0 elsewhere."""
    cut = blocks(X.abs())
    return torch.zeros_like(cut).scatter_(2, cut.topk(k, sorted=False).indices, 1).flatten(1)[:, : X.shape[1]]


def two_bits(X: Tensor) -> Tensor:
    """Quantize each nonzero element to a sign and the mean magnitude of its block's large or small elements."""
    cut = blocks(X)
    sizes = cut.abs()

    def mean(some: Tensor) -> Tensor:
        return (sizes * some).sum(dim=2, keepdim=True) / some.sum(dim=2, keepdim=True).clamp(min=1)

    large = sizes > mean(sizes > 0)
    return (cut.sign() * torch.where(large, mean(large), mean(~large & (sizes > 0)))).flatten(1)[:, : X.shape[1]]
