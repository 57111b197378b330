"""Reference implementations of the m/n block methods without control variates: IBCD, ISGD, IASGD and error feedback.

Row i of every (n, d) array belongs to worker i, and (v)_U is v on the blocks U and zero elsewhere. In each step, all
workers know x, worker i samples blocks U_i and sends those blocks of its vector, and the master computes the next x
(arXiv 1901.09437). The code is written from the formulas, and shares only the random draws with the distributed code.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import lru_cache
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from decent_opt.simulation.finite_sums import FiniteSum
from decent_opt.sparsification import Masks
from decent_opt.theory import NesterovConstants

Gradients = Callable[[Tensor, int], Tensor]
"""gradients(x, step) -> (n, d): every worker's exact or stochastic gradient at x (d,); steps are counted from 1."""

Mask = Callable[[int, int], Tensor]
"""mask(worker, step) -> (d,), bool or float: 1 on the blocks that the worker sends; steps counted from 0."""

LearningRate = float | Callable[[int], float]
"""A number, or a function of the step, counted from 0."""


def coordinate_mask(workers: int, dimension: int, kept: int, *, masks: Masks = "independent", seed: int = 0) -> Mask:
    """Return masks distributed like a `BlockSampler`'s with one coordinate per block, but drawn 20 times faster.

    Args:
        workers: n.
        dimension: d = m.
        kept: k.
        masks: see `BlockSampler`.
        seed: the random seed.
    """
    turns = (kept * np.arange(workers)[:, None] + np.arange(kept)) % dimension

    @lru_cache(maxsize=1)
    def draw(step: int) -> list[Tensor]:
        noise = np.random.default_rng((seed, step)).random((workers if masks == "independent" else 1, dimension))
        if masks == "permutation":
            chosen = np.zeros((workers, dimension), dtype=bool)
            np.put_along_axis(chosen, noise[0].argsort()[turns], True, axis=1)
        else:
            chosen = noise <= np.partition(noise, kept - 1, axis=1)[:, kept - 1 : kept]
        return list(torch.from_numpy(chosen).double().expand(workers, -1))

    return lambda worker, step: draw(step)[worker]


def everything(dimension: int) -> Mask:
    """Return the mask that selects all coordinates (tau = 1)."""
    ones = torch.ones(dimension, dtype=torch.float64)
    return lambda worker, step: ones


def draw_samples(workers: int, count: int, seed: int, step: int) -> Tensor:
    """Draw one of `count` samples uniformly for each worker, (n,). The result depends only on seed and step."""
    return torch.from_numpy(np.random.default_rng((seed, step)).integers(count, size=workers))


def one_sample(problem: FiniteSum, *, shared: bool = False, seed: int = 0) -> Gradients:
    """Return a stochastic gradient oracle with one sample per worker, from its own data or, if `shared`, from all."""
    n, own = problem.targets.shape
    first = torch.zeros(n, dtype=torch.int64) if shared else own * torch.arange(n)
    count = n * own if shared else own
    return lambda x, step: problem.sample_gradients(x, first + draw_samples(n, count, seed, step))


class BlockSimulator(ABC):
    """Simulates n workers and a master, one `step()` at a time.

    Args:
        x0: the initial point, (d,).
        workers: n.
        mask: which blocks are sent.

    Attributes:
        x: the master's iterate, (d,).
        steps: the number of steps taken.
        sent: the mean number of values that a worker has sent.
    """

    def __init__(self, x0: Tensor, workers: int, mask: Mask) -> None:
        self.x = x0.clone()
        self.workers = workers
        self.mask = mask
        self.steps = 0
        self.sent = 0.0

    def step(self) -> None:
        """Run one step of all workers and the master."""
        U = torch.stack([self.mask(i, self.steps) for i in range(self.workers)]).to(self.x)
        self.update(U)
        self.steps += 1
        self.sent += float(U.sum()) / self.workers

    @abstractmethod
    def update(self, U: Tensor) -> None:
        """Update x, given the masks U (n, d). `self.steps` does not include this step yet."""


class IBCD(BlockSimulator):
    """Simulates independent block coordinate descent: x <- x - lr/n sum_i (grad f_i(x))_{U_i}.

    The sum is divided by n, not by the number of workers that sent a block.

    Args:
        x0: the initial point, (d,).
        gradients: the gradient oracle.
        workers: n.
        mask: which blocks are sent.
        lr: the step size, see `theory.ibcd_step`.
    """

    def __init__(self, x0: Tensor, gradients: Gradients, workers: int, mask: Mask, *, lr: LearningRate) -> None:
        super().__init__(x0, workers, mask)
        self.gradients = gradients
        self.lr = lr

    def update(self, U: Tensor) -> None:
        lr = self.lr(self.steps) if callable(self.lr) else self.lr
        self.x = self.x - lr * (U * self.gradients(self.x, self.steps + 1)).mean(dim=0)


class ISGD(IBCD):
    """IBCD with stochastic gradients, such as those of `one_sample`; for lr see `theory.isgd_step`."""


class ErrorFeedback(IBCD):
    """Simulates block sparsification with error feedback.

        v_i = g_i + e_i;  send q_i = (v_i)_{U_i}, unscaled;  e_i <- v_i - q_i;  x <- x - lr/n sum_i q_i

    Unsent blocks accumulate in the residual e_i, so a block that is sampled again after 1/tau steps carries the
    gradients of all those steps.
    """

    def __init__(self, x0: Tensor, gradients: Gradients, workers: int, mask: Mask, *, lr: LearningRate) -> None:
        super().__init__(x0, gradients, workers, mask, lr=lr)
        self.errors = x0.new_zeros(workers, len(x0))

    def update(self, U: Tensor) -> None:
        lr = self.lr(self.steps) if callable(self.lr) else self.lr
        V = self.gradients(self.x, self.steps + 1) + self.errors
        Q = U * V
        self.errors = V - Q
        self.x = self.x - lr * Q.mean(dim=0)


class IASGD(BlockSimulator):
    """Simulates Nesterov's accelerated SGD under strong growth, with g = 1/(tau n) sum_i (v_i(z))_{U_i}.

        z = alpha v + (1 - alpha) x;   x <- z - eta g;   v <- beta v + (1 - beta) z - gamma eta g

    Args:
        x0: the initial point, (d,).
        gradients: the gradient oracle.
        workers: n.
        mask: which blocks are sent.
        tau: the exact value of k / m.
        constants: see `theory.nesterov_constants`.
    """

    def __init__(
        self, x0: Tensor, gradients: Gradients, workers: int, mask: Mask, *, tau: float, constants: NesterovConstants
    ) -> None:
        super().__init__(x0, workers, mask)
        self.gradients = gradients
        self.tau = tau
        self.constants = constants
        self.v = self.x

    def update(self, U: Tensor) -> None:
        c = self.constants
        z = c.alpha * self.v + (1 - c.alpha) * self.x
        g = (U * self.gradients(z, self.steps + 1)).mean(dim=0) / self.tau
        self.x = z - c.eta * g
        self.v = c.beta * self.v + (1 - c.beta) * z - c.gamma * c.eta * g


class Twin(Protocol):
    """The interface of a simulator that `steps_until` needs."""

    x: Tensor
    steps: int

    def step(self) -> None:
        """Run one step."""
        ...


def steps_until(twin: Twin, optimum: Tensor, *, below: float, limit: int) -> int | None:
    """Run until ||x - x*||^2 <= below ||x_0 - x*||^2, and return the step count, or None after `limit` steps."""
    start = (twin.x - optimum).square().sum()
    while twin.steps < limit:
        twin.step()
        if (twin.x - optimum).square().sum() <= below * start:
            return twin.steps
    return None
